-- Raises the sequence number of the epoch $1. The markers of other epochs are kept for 30 days, because the saved
-- indexes of a member that is down may name them.
with expired as (delete from atoll.index_markers where written_at < now() - interval '30 days' and epoch <> $1)
insert into atoll.index_markers as marker (epoch, sequence, written, written_at)
values ($1, 1, pg_current_xact_id(), now())
    on conflict (epoch) do update
   set sequence = marker.sequence + 1, written = excluded.written, written_at = excluded.written_at

-- Returns the number and size of the unexpired entries of some namespaces, and their earliest expiry.
select namespace, count(*), sum({entry_bytes})::int8, min(expires_at)
  from {table}
 where {namespaces} and (expires_at is null or expires_at > now())
 group by namespace

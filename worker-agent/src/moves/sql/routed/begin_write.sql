-- Begins a transaction that changes the copies. The takeover's commit makes it durable.
-- The agent bounds each wait itself. The planner settings force primary key lookups on tables without statistics.
begin;
set local synchronous_commit = off;
set local statement_timeout = 0;
set local idle_in_transaction_session_timeout = '10min';
set local enable_seqscan = off;
set local enable_sort = off;
set local jit = off

-- Returns the last 256 KiB of the server's current log file, or null without a logging collector.
select pg_read_binary_file(file, greatest((pg_stat_file(file)).size - 262144, 0), 262144)
  from pg_current_logfile('stderr') as file

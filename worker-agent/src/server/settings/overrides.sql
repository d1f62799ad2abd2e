-- Lists the overrides of required settings. $1 has the names and $2 the values. A null value means
-- that the setting must come from atoll.replica.conf. $3 is the setting that holds the checksum
-- of the agent's synchronous_standby_names.
select name,
       coalesce(s.sourcefile, 'the ' || s.source) as source,
       null as reset_statement
  from unnest($1::text[], $2::text[]) as required (name, value)
  join pg_settings s using (name)
 -- Role and database settings are listed below, for all of Atoll's roles and not only this session's.
 where s.source not in ('user', 'database', 'database user', 'global')
   and case when required.value is not null then s.setting <> required.value
            -- The server has just joined its group and has not loaded atoll.replica.conf yet.
            when current_setting($3, true) is null then false
            when name = 'synchronous_standby_names' and STANDBYS_CHECKSUM <> current_setting($3) then true
            else coalesce(s.sourcefile, '') not like '%/atoll.replica.conf' end
union all
select name, scope, format('%s reset %I', scope, name)
  from pg_db_role_setting s
  left join pg_roles r on r.oid = s.setrole
  left join pg_database d on d.oid = s.setdatabase,
       unnest(s.setconfig) as assignment,
       lower(split_part(assignment, '=', 1)) as name,
       concat('alter role ', coalesce(quote_ident(r.rolname), 'all'), ' in database ' || quote_ident(d.datname)) as role_scope,
       coalesce(case when s.setrole = 0 then 'alter database ' || quote_ident(d.datname) end, role_scope) as scope
 where (name = any ($1) or name like 'atoll.%')
   and (s.setrole = 0 or r.rolname like 'atoll\_%')
   and (s.setdatabase = 0 or d.datname = current_database())

-- Returns the link's login, its password and the CA file. Each is NULL if the link has none.
select login,
       (select option_value
          from pg_user_mappings, pg_options_to_table(umoptions)
         where starts_with(srvname, table_schema || '_') and usename = current_user and option_name = 'password'
         limit 1),
       ca_file
  from _link

-- Describes each role whose name matches the pattern $1 as JSON.
select json_build_object(
    'oid', r.oid::bigint,
    'name', r.rolname,
    'comment', shobj_description(r.oid, 'pg_authid'),
    'can_login', r.rolcanlogin,
    'is_privileged', r.rolsuper or r.rolbypassrls or r.rolcreaterole or r.rolcreatedb or r.rolreplication,
    'member_of', array(select distinct pg_get_userbyid(roleid) from pg_auth_members where member = r.oid)
)::text
  from pg_roles r
 where r.rolname ~ $1

case when string ~ (
        '^([0-9]{4}-((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)'
        || '|([0-9]{2}(0[48]|[2468][048]|[13579][26])|([02468][048]|[13579][26])00)-02-29)'
        || '[Tt ]([01][0-9]|2[0-3]):[0-5][0-9]:([0-5][0-9]|60)([.][0-9]{1,9})?'
        || '([Zz]|[+-]([01][0-9]|2[0-3]):[0-5][0-9])$')
then 1000000000 * (
    (make_date(left(string, 4)::int + 400, substr(string, 6, 2)::int, substr(string, 9, 2)::int)
        - date '2370-01-01') * 86400::bigint
    + substr(string, 12, 2)::int * 3600 + substr(string, 15, 2)::int * 60
    + case when right(string, 1) in ('Z', 'z') then substr(left(string, -1), 18)::numeric
      else substr(left(string, -6), 18)::numeric
        - (left(right(string, 6), 1) || '60')::int * (left(right(string, 5), 2)::int * 60 + right(string, 2)::int)
      end)
end

select label, entries
from (
    select
        case
            when jsonb_typeof(scalar_value) = 'string' then 's' || (scalar_value #>> '{}')
            when jsonb_typeof(scalar_value) = 'number' then 'j' || trim_scale(scalar_value::numeric)::text
            when jsonb_typeof(scalar_value) = 'boolean' then 'j' || scalar_value::text
        end collate "C" as label,
        count(*) as entries
    from field_values,
        lateral (
            select field_value where jsonb_typeof(field_value) <> 'array'
            union all
            select distinct element
            from jsonb_array_elements(case when jsonb_typeof(field_value) = 'array' then field_value end)
                as elements(element)
            where jsonb_typeof(field_value) = 'array'
        ) as scalars(scalar_value)
    group by scalar_value
    offset 0
) as counted

SELECT json_build_object(
    'oid', c.oid::bigint,
    'blocks', pg_relation_size(c.oid) / 8192,
    'shape', {shape},
    'columns', (SELECT coalesce(json_agg(json_build_object(
            'name', attname,
            'number', attnum,
            'type_name', format_type(atttypid, atttypmod),
            'is_generated', attgenerated <> '',
            'is_identity', attidentity = 'a',
            'is_unique', EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid
                AND (indisunique OR indisexclusion)
                AND (attnum = ANY (indkey) OR indexprs IS NOT NULL OR indpred IS NOT NULL)),
            'fill', array_to_string(attmissingval, '')) ORDER BY attnum), '[]')
        FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v'),
    'has_deferrable_key', EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid
        AND indisunique AND NOT indimmediate),
    'key', coalesce((
        SELECT json_agg(json_build_object(
            'column', attname,
            'cast', CASE WHEN opcintype = 'anyenum'::regtype THEN '::' || (
                WITH RECURSIVE base (id) AS (SELECT atttypid
                    UNION SELECT typbasetype FROM base JOIN pg_type t ON t.oid = id)
                SELECT id::regtype FROM base JOIN pg_type t ON t.oid = id AND typtype = 'e') END,
            'equals', format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname)) ORDER BY place)
        FROM pg_index i CROSS JOIN generate_series(0, indnkeyatts - 1) place
            LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[place] AND attnotnull
            LEFT JOIN pg_opclass k ON k.oid = indclass[place] AND opcmethod = 403
            LEFT JOIN pg_amop ON amopfamily = opcfamily AND amopstrategy = 3
                AND amoplefttype = opcintype AND amoprighttype = opcintype
            LEFT JOIN pg_operator o ON o.oid = amopopr
        WHERE indrelid = c.oid AND indisunique AND indisvalid AND indpred IS NULL
        GROUP BY indexrelid, indisprimary HAVING bool_and(attname IS NOT NULL AND oprname IS NOT NULL)
        ORDER BY indisprimary DESC, indexrelid LIMIT 1), '[]'))
FROM pg_class c WHERE c.oid = ANY ('{{tables}}'::oid[]) ORDER BY c.oid

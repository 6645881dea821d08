-- One row of JSON for each table whose rows pg_dump would copy. A partitioned table stands for all
-- its partitions. It needs a search_path without the users' schemas, so that names are qualified.
WITH RECURSIVE types (id, base, modifier, is_required, checks) AS (
    SELECT oid, oid, -1, false, '{}'::text[] FROM pg_type WHERE typtype <> 'd'
    UNION ALL
    SELECT d.oid, base, greatest(modifier, typtypmod), is_required OR typnotnull,
        checks || ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE contypid = d.oid)
    FROM pg_type d JOIN types ON id = typbasetype WHERE typtype = 'd'
), configuration AS (
    SELECT id, filter FROM pg_extension, unnest(extconfig, extcondition) AS one (id, filter)
), tables AS (
    SELECT c.oid, coalesce(pg_partition_root(c.oid)::oid, c.oid) AS root, nspname, relname, relkind,
        filter, 8192 * (greatest(relpages, 0)::int8
            + coalesce((SELECT relpages FROM pg_class WHERE oid = c.reltoastrelid), 0)) AS bytes
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        LEFT JOIN configuration ON id = c.oid
    WHERE relkind IN ('r', 'p') AND relpersistence <> 't' AND c.oid >= 16384
        AND nspname <> 'information_schema'
        AND (id IS NOT NULL OR NOT EXISTS (SELECT FROM pg_depend
            WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e'))
), parts AS (
    SELECT root, json_agg(json_build_object('name', oid::regclass::text, 'bytes', bytes)) AS list
    FROM tables WHERE relkind = 'r' GROUP BY root
), partitions AS (
    SELECT root, json_agg(json_build_array(nspname, relname)) AS list
    FROM tables WHERE oid <> root GROUP BY root
), columns AS (
    SELECT t.root, json_agg(json_build_object(
        'name', attname,
        'type_name', format_type(atttypid, atttypmod),
        'base', CASE WHEN b.typcategory = 'A' THEN 'array' WHEN b.typtype = 'e' THEN 'enum'
            WHEN b.typtype = 'b' THEN b.typname::text ELSE 'other' END,
        'length', CASE WHEN b.typname IN ('varchar', 'bpchar')
            THEN nullif(greatest(atttypmod, modifier), -1) - 4 END,
        'is_required', attnotnull OR is_required,
        'is_generated', attgenerated <> '',
        'is_partition_key', EXISTS (SELECT FROM pg_partitioned_table
            WHERE partrelid = t.oid AND attnum = ANY (partattrs)),
        'has_listed_values', has_listed_values,
        'has_pattern', has_pattern,
        'sequence', coalesce(
            (SELECT min(refobjid)::regclass::text FROM pg_depend
             WHERE classid = 'pg_attrdef'::regclass AND refclassid = 'pg_class'::regclass
                AND objid = (SELECT oid FROM pg_attrdef WHERE adrelid = t.oid AND adnum = attnum)
                AND (SELECT relkind FROM pg_class WHERE oid = refobjid) = 'S'),
            pg_get_serial_sequence(t.oid::regclass::text, attname))
    ) ORDER BY attnum) AS list
    FROM tables t JOIN pg_attribute ON attrelid = t.oid AND attnum > 0 AND NOT attisdropped
        JOIN types ON id = atttypid JOIN pg_type b ON b.oid = base,
        -- The definition of a constraint that is not validated ends with NOT VALID.
        LATERAL (SELECT count(*) FILTER (WHERE one ~ ' ~[~*]* ') > 0 AS has_pattern,
            count(*) FILTER (WHERE one ~ '^CHECK \(+"?\w+"?(\)::text)? = ANY \(+ARRAY\['
                AND one ~ '\]\)+$' AND one !~ '\) OR \(') > 0 AS has_listed_values
            FROM unnest(checks || ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint
                WHERE conrelid = t.oid AND contype = 'c' AND conkey = ARRAY[attnum])) one) checked
    WHERE t.oid = t.root GROUP BY t.root
), unique_indexes AS (
    SELECT root, json_agg(DISTINCT jsonb_build_object(
        'columns', ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = indrelid AND attnum > 0
            AND (attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])
                OR indexprs::text LIKE '%:varattno ' || attnum || ' %') ORDER BY attname),
        'is_partial', indpred IS NOT NULL,
        'allows_nulls', NOT indnullsnotdistinct)) AS list
    FROM tables t JOIN pg_index ON indrelid = t.oid WHERE indisunique AND indisvalid GROUP BY root
), foreign_keys AS (
    SELECT t.root, json_agg(DISTINCT jsonb_build_object(
        'schema', o.nspname, 'table', o.relname,
        'columns', ARRAY(SELECT jsonb_build_array(own.attname, other.attname)
            FROM unnest(conkey, confkey) AS pair (own_number, other_number)
                JOIN pg_attribute own ON (own.attrelid, own.attnum) = (conrelid, own_number)
                JOIN pg_attribute other
                    ON (other.attrelid, other.attnum) = (confrelid, other_number)))) AS list
    FROM tables t JOIN pg_constraint ON conrelid = t.oid AND contype = 'f' AND conparentid = 0
        JOIN tables o ON o.oid = coalesce(pg_partition_root(confrelid)::oid, confrelid)
    GROUP BY t.root
)
SELECT json_build_object('schema', nspname, 'name', relname, 'extension_filter', filter,
    'parts', coalesce(parts.list, '[]'), 'partitions', coalesce(partitions.list, '[]'),
    'columns', coalesce(columns.list, '[]'),
    'unique_indexes', coalesce(unique_indexes.list, '[]'),
    'foreign_keys', coalesce(foreign_keys.list, '[]'))
FROM tables LEFT JOIN parts USING (root) LEFT JOIN partitions USING (root)
    LEFT JOIN columns USING (root)
    LEFT JOIN unique_indexes USING (root) LEFT JOIN foreign_keys USING (root)
WHERE oid = root ORDER BY nspname, relname

SELECT json_build_object(
    'oid', c.oid::bigint,
    'name', format('%I.%I', nspname, relname),
    'schema', nspname,
    'bare_name', relname,
    'kind', relkind,
    'is_logged', relpersistence = 'p',
    'is_heap', coalesce(amname = 'heap', false),
    'parent', (SELECT inhparent::bigint FROM pg_inherits
               WHERE inhrelid = c.oid AND relispartition AND NOT inhdetachpending),
    'file', CASE WHEN pg_relation_filenode(c.oid) IS NOT NULL THEN ARRAY[
        coalesce(nullif(reltablespace, 0), dattablespace),
        CASE WHEN relisshared THEN 0 ELSE d.oid END,
        pg_relation_filenode(c.oid)]::bigint[] END)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace LEFT JOIN pg_am a ON a.oid = relam,
    pg_database d
WHERE datname = current_database() AND relpersistence <> 't' AND relkind NOT IN ('v', 'c', 'I')

(WITH RECURSIVE part (id) AS (
        SELECT c.reltype
        UNION SELECT next FROM part JOIN pg_type t ON t.oid = id, LATERAL (
            SELECT typbasetype UNION ALL SELECT typelem
            UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0
            UNION ALL SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)
        ) inside (next) WHERE next <> 0)
    SELECT CASE WHEN bool_or(id < 16384 AND typname ~ '^(reg|aclitem)') THEN 'names ' ELSE '' END
        || encode(sha256(convert_to(string_agg(concat(id,
            (SELECT array_agg(ROW(attnum, attname, atttypid, atttypmod, attgenerated,
                                  attmissingval::text)::text ORDER BY attnum)
             FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0),
            (SELECT array_agg(ROW(oid, enumlabel)::text ORDER BY oid)
             FROM pg_enum WHERE enumtypid = id)), ' ' ORDER BY id), 'UTF8')), 'hex')
    FROM part JOIN pg_type t ON t.oid = id)

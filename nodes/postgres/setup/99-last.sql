-- This comes last. The privileges above count as the initial ones, or else pg_dump would carry them to other servers.
INSERT INTO pg_init_privs SELECT oid, tableoid, 0, 'i'::"char", proacl FROM pg_proc
        WHERE proacl IS NOT NULL AND (oid, tableoid) NOT IN (SELECT objoid, classoid FROM pg_init_privs)
    UNION ALL SELECT oid, tableoid, 0, 'i', relacl FROM pg_class
        WHERE relacl IS NOT NULL AND (oid, tableoid) NOT IN (SELECT objoid, classoid FROM pg_init_privs);

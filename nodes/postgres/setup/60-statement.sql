-- Sets what a statement sees of the clock, of its session and of random(), until the rollback. It also begins the
-- counting of effects (60-session.sql). In a dry run, every advisory lock counts as free.
CREATE PROCEDURE pg_catalog.txstore_begin_statement(now text, statement_time text, session text, seed text, is_dry_run bool)
    SECURITY DEFINER LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET debug_print_parse = off AS $$
DECLARE shown text; BEGIN
    shown := txstore_real_set_config('txstore.now', now, true);
    shown := txstore_real_set_config('txstore.statement_time', statement_time, true);
    shown := txstore_real_set_config('txstore.session', session, true);
    shown := txstore_real_set_config('txstore.effects', '0', true);
    shown := txstore_real_set_config('seed', seed, true);
    IF is_dry_run THEN shown := txstore_real_set_config('txstore.dry_run', 'on', true); END IF;
    DISCARD SEQUENCES;
END $$;

-- It would show the texts of other roles, and the names of our prepared statements (client/prepared.py).
REVOKE EXECUTE ON FUNCTION txstore_real_pg_prepared_statement FROM PUBLIC;

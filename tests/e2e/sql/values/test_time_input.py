"""A text such as 'now' means the time of the transaction, wherever it comes from and whatever converts it."""

from __future__ import annotations

from tests.e2e.sql.sessions import differences

NOW = "reverse('won')"


def test_code_reads_a_computed_word_by_the_clock_of_its_transaction(server, database):
    script = f"""
        CREATE FUNCTION pieced() RETURNS timestamptz LANGUAGE plpgsql AS $$ BEGIN RETURN {NOW}; END $$
        CREATE TABLE stamps (id int PRIMARY KEY, at timestamptz); INSERT INTO stamps VALUES (1)
        SELECT pieced() = now()
        DO $$ DECLARE t time := {NOW}; BEGIN ASSERT t = localtime; END $$
        DO $$ DECLARE b bool; BEGIN EXECUTE format('SELECT %L = now()', {NOW}) INTO b; ASSERT b; END $$
        DO $$ DECLARE t timestamptz := 'now'; BEGIN UPDATE stamps SET at = t WHERE at IS DISTINCT FROM t; END $$
        DO $$ DECLARE t time := reverse('yadot'); BEGIN END $$ -- fails
        SELECT pieced() = now(), pg_input_is_valid('junk', 'date'), pg_input_is_valid('now', 'date')
        SELECT pieced() = now(), JSON_VALUE('"now"', '$' RETURNING timestamptz) = now()
        SELECT pieced() = now(), JSON_VALUE('"junk"', '$' RETURNING int)
        SELECT pieced(), JSON_VALUE('"junk"', '$' RETURNING date ERROR ON ERROR) -- fails
        SELECT pieced(), JSON_VALUE('"junk"', '$' RETURNING date) -- refused
        BEGIN; ALTER TABLE stamps ADD since timestamptz; ALTER TABLE stamps ALTER since TYPE timestamptz USING pieced()
        SELECT since = now() FROM stamps; COMMIT
    """
    assert not differences(server, database, script)


def test_a_statement_without_code_does_so_too(server, database):
    script = f"""
        CREATE TYPE visit AS (at timestamptz); CREATE TABLE documents (doc jsonb)
        INSERT INTO documents VALUES ('"2020-01-02"'), ('"junk"')
        SELECT a = now() FROM json_to_record(json_build_object('a', {NOW})) AS x (a timestamptz)
        SELECT (('(' || {NOW} || ')')::visit).at = now(), {NOW}::name::timestamptz = now()
        SELECT JSON_VALUE(to_jsonb({NOW}), '$' RETURNING timestamptz) = now()
        SELECT a = now() FROM JSON_TABLE('["now"]', '$[*]' COLUMNS (a timestamptz PATH '$'))
        SELECT JSON_VALUE(doc, '$' RETURNING date) FROM documents ORDER BY 1
        SELECT jsonb_populate_record_valid(NULL::visit, '{{"at": "junk"}}')
        INSERT INTO documents VALUES ('"now"')
        SELECT JSON_VALUE(doc, '$' RETURNING date) FROM documents -- refused
    """
    assert not differences(server, database, script)


def test_the_tests_of_a_text_give_the_answers_of_postgres(server, database):
    cases = """('junk', 'date'), ('2020-02-30', 'timestamp'), ('now', 'past'), ('tomorrow', 'past'), ('junk', 'past'),
        ('{2020-01-01,x}', 'date[]'), ('[a,b)', 'daterange'), ('1:00 No/Zone', 'timetz'), ('1', 'int'), ('x', 'int')"""
    cases = " ".join(cases.split())
    script = f"""
        CREATE DOMAIN past AS timestamptz CHECK (VALUE <= now())
        CREATE DOMAIN dated AS text CHECK (VALUE::date > '1-1-1')
        SELECT pg_input_is_valid(v, t), i.* FROM (VALUES {cases}) c (v, t), pg_input_error_info(v, t) i
        SELECT pg_input_is_valid('junk', 'dated') -- fails
        SELECT pg_input_is_valid('junk', 'nothing') -- fails
    """
    assert not differences(server, database, script)


def test_a_composed_word_beside_an_invalid_time_is_refused(server, database):
    script = f"""
        CREATE TABLE texts (id int PRIMARY KEY, word text, doc jsonb)
        INSERT INTO texts VALUES (1, 'won', '{{"at": "junk", "note": "today it rains"}}'), (2, 'x', \
            '{{"at": "2020-01-02"}}')
        SELECT reverse(word), JSON_VALUE(doc, '$.at' RETURNING date) FROM texts WHERE word || 'x' > '' ORDER BY 1
        SELECT JSON_VALUE(to_jsonb(reverse(word)), '$' RETURNING timestamptz) = now() FROM texts -- refused
        SELECT JSON_VALUE(to_jsonb({NOW}), '$' RETURNING time), JSON_VALUE(doc, '$.at' RETURNING \
            date) FROM texts -- refused
        SELECT reverse(word)::name::time, JSON_VALUE(doc, '$.at' RETURNING date) FROM texts WHERE id = 1 -- refused
        SELECT JSON_VALUE(to_jsonb('{{n\\ow}}'::text), '$' RETURNING timestamptz[]), JSON_VALUE(doc, '$.at' \
            RETURNING date) FROM texts -- refused
        INSERT INTO texts VALUES (3, '', '{{"at": "10:00 today"}}')
        SELECT JSON_VALUE(doc, '$.at' RETURNING timestamptz) FROM texts -- refused
    """
    assert not differences(server, database, script)


def test_a_schema_change_reads_the_word_by_the_clock_of_its_transaction(server, database):
    check = "SELECT at = now() FROM events; ROLLBACK"
    converting = "ALTER TABLE events ALTER doc TYPE timestamptz USING"
    script = f"""
        CREATE TABLE events (id int PRIMARY KEY, doc jsonb); INSERT INTO events VALUES (1, '"won"'), (2, '"2020-01-02"')
        CREATE FUNCTION read(t text) RETURNS timestamptz STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN \
            JSON_VALUE(to_jsonb(t), '$' RETURNING timestamptz); EXCEPTION WHEN others THEN RETURN 'epoch'; END $$
        BEGIN; ALTER TABLE events ADD at timestamptz DEFAULT read({NOW}); {check}
        BEGIN; ALTER TABLE events ADD at timestamptz DEFAULT {NOW}::name::timestamptz; {check}
        BEGIN; ALTER TABLE events ADD at timestamptz DEFAULT read({NOW} || left('', random()::int)); {check}
        BEGIN; {converting} {NOW}::name::timestamptz; SELECT doc = now() FROM events; ROLLBACK
        BEGIN; {converting} read({NOW}); SELECT doc = now() FROM events; ROLLBACK
        {converting} read(doc #>> '{{}}') -- refused
        {converting} JSON_VALUE(to_jsonb(reverse(doc #>> '{{}}')), '$' RETURNING timestamptz) -- refused
        {converting} (doc #>> '{{}}')::timestamptz -- fails
        {converting} JSON_VALUE(doc, '$' RETURNING timestamptz); SELECT id, doc IS NULL FROM events ORDER BY 1
    """
    assert not differences(server, database, script)

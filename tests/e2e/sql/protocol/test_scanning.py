"""A session reads a text by its tokens, so names, comments and strings do not mislead it."""

from __future__ import annotations

from tests.e2e.sql.sessions import differences


def test_settings_take_the_numbers_and_intervals_of_postgresql(server, database):
    script = """
        SET a.b = .5; SHOW a.b
        SET a.b = -1.5e-3; SHOW a.b
        SET a.b = 0.50; SHOW a.b
        SET TIME ZONE INTERVAL '+02:00' HOUR TO MINUTE; SELECT to_timestamp(0), current_setting('timezone')
        SET TIME ZONE INTERVAL '-03:20'; SHOW timezone
        SET TIME ZONE INTERVAL '5:30' HOUR; SHOW timezone
    """
    assert not differences(server, database, script)


def test_names_comments_and_strings_do_not_change_what_ddl_is(server, database):
    script = """
        CREATE TABLE pets (id int PRIMARY KEY, owner int)
        CREATE TABLE rename (id int PRIMARY KEY, owner int CONSTRAINT owner CHECK (owner > 0))
        INSERT INTO pets VALUES (1, 2)
        ALTER TABLE pets RENAME COLUMN owner TO keeper
        ALTER TABLE IF EXISTS ONLY public.rename RENAME owner TO keeper
        ALTER TABLE rename RENAME CONSTRAINT owner TO positive
        ALTER TABLE ONLY rename OWNER TO CURRENT_USER
        SELECT keeper FROM pets UNION ALL SELECT keeper FROM rename
        INSERT INTO rename VALUES (1, 0) -- fails
        ALTER TABLE pets ADD CONSTRAINT kept FOREIGN KEY (keeper) REFERENCES rename NOT VALID
        ALTER TABLE pets VALIDATE /* at last */ CONSTRAINT kept -- fails
        ALTER TABLE pets ADD number serial, ADD note text DEFAULT 'set default using'
        TABLE pets
    """
    assert not differences(server, database, script)


def test_comments_and_strings_do_not_change_how_code_runs(server, database):
    script = """
        CREATE FUNCTION today() RETURNS date LANGUAGE plpgsql AS $$ BEGIN RETURN 'now' /* ! */ ::date + 0; END $$
        SELECT today() = current_date, 'prosrc' /* prosrc */ AS word
        SELECT today() IS NULL, pg_input_is_valid /* ! */ ('never', 'date'), 'now'
        CREATE TABLE noted (id int)
        DO $$ BEGIN DROP FUNCTION today; INSERT INTO noted VALUES (1) /* ! */ ; END $$
        TABLE noted
    """
    assert not differences(server, database, script)

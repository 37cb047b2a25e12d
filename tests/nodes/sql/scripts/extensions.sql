-- Extensions, their types in keys, and configurations of text search.
CREATE EXTENSION IF NOT EXISTS plpgsql WITH SCHEMA pg_catalog
CREATE EXTENSION plpgsql -- fails
CREATE EXTENSION dblink -- refused
CREATE EXTENSION tablefunc -- refused
CREATE EXTENSION postgis -- refused
CREATE EXTENSION citext VERSION '1.4' -- refused
CREATE TABLE lquery (a INT)
CREATE EXTENSION ltree -- fails
DROP TABLE lquery
CREATE SCHEMA more
CREATE FUNCTION more.soundex(text) RETURNS text RETURN $1
CREATE EXTENSION fuzzystrmatch SCHEMA more -- fails
ALTER FUNCTION more.soundex RENAME TO same
CREATE EXTENSION citext
CREATE EXTENSION citext -- fails
CREATE EXTENSION IF NOT EXISTS citext
CREATE EXTENSION hstore
CREATE EXTENSION ltree
CREATE EXTENSION pg_trgm
DO $$ BEGIN CREATE EXTENSION IF NOT EXISTS unaccent; END $$
CREATE EXTENSION btree_gin
CREATE EXTENSION bloom
CREATE EXTENSION fuzzystrmatch SCHEMA more
CREATE EXTENSION pgcrypto
CREATE EXTENSION "uuid-ossp" WITH SCHEMA pg_catalog -- refused
CREATE EXTENSION "uuid-ossp" WITH SCHEMA public
COMMENT ON EXTENSION pg_trgm IS 'it''s; near'
SELECT extname, extversion, extnamespace::regnamespace::text, obj_description(oid, 'pg_extension') FROM pg_extension ORDER BY 1
SELECT name, default_version, installed_version FROM pg_available_extensions WHERE name IN ('bloom', 'citext', 'btree_gist') ORDER BY 1
SELECT 'word' % 'words', similarity('word', 'two words'), unaccent('Hôtel'), more.levenshtein('a', 'bc'), digest('a', 'sha1')
SELECT uuid_generate_v5(uuid_ns_dns(), 'a'), crypt('a', '$1$abcdefgh')
SELECT 'now'::citext, '{today}'::citext[], 'now=>today'::hstore, 'a.now'::ltree
CREATE TABLE people (email CITEXT PRIMARY KEY, nick CITEXT UNIQUE DEFERRABLE, id UUID DEFAULT uuid_generate_v4(), tags CITEXT[] UNIQUE)
INSERT INTO people (email, nick, tags) VALUES ('Ada@x', 'a', '{A}'), ('bob@X', 'B', '{b}'), ('Äl@x', 'c', NULL)
INSERT INTO people (email) VALUES ('ADA@X') -- fails
INSERT INTO people (email, nick) VALUES ('eve', 'b') -- fails
INSERT INTO people (email, tags) VALUES ('eve', '{a}') -- fails
INSERT INTO people (email) VALUES ('äl@x') ON CONFLICT (email) DO NOTHING
INSERT INTO people (email) VALUES ('BOB@x') ON CONFLICT (email) DO UPDATE SET nick = 'Bobby' RETURNING email, nick
SELECT email FROM people WHERE email = 'ada@X'
SELECT email FROM people WHERE 'BOB@X' = email
SELECT email FROM people WHERE email = 'ada@X'::text
SELECT email FROM people WHERE email IN ('ADA@X', 'bob@x', NULL) ORDER BY email
SELECT email FROM people WHERE email LIKE 'a%' OR email > 'BOA' ORDER BY email DESC LIMIT 2
SELECT min(nick), max(nick), count(DISTINCT id), max(replace(email, 'A', '-')), max(strpos(email, 'X')) FROM people
CREATE TABLE posts (id INT PRIMARY KEY, author CITEXT REFERENCES people ON UPDATE CASCADE, title TEXT)
INSERT INTO posts VALUES (1, 'ADA@X', 'ada@x'), (2, 'ada@x', 'Two words'), (3, 'Bob@x', 'BOB@X')
INSERT INTO posts VALUES (4, 'eve') -- fails
DELETE FROM people WHERE email = 'BOB@x' -- fails
SELECT posts.id, nick FROM posts JOIN people ON author = email WHERE nick = 'A' ORDER BY 1
SELECT posts.id, (SELECT nick FROM people WHERE email = author) FROM posts WHERE id = 3
SELECT posts.id, nick FROM posts JOIN people ON title::citext = email ORDER BY 1
SELECT id FROM posts WHERE title::citext = 'bob@x'
SELECT count(*) FROM posts GROUP BY author ORDER BY 1
UPDATE people SET email = 'aDa@x' WHERE nick = 'A'
SELECT id, author FROM posts ORDER BY 1
CREATE UNIQUE INDEX ON posts (author) -- fails
CREATE INDEX ON posts (author)
CREATE INDEX ON posts USING bloom (id, title)
CREATE INDEX ON posts USING gin (id, title gin_trgm_ops)
SELECT id FROM posts WHERE author = 'ADA@x' AND title % 'two word'
CREATE TABLE tagged (tags CITEXT[] REFERENCES people (tags)) -- refused
CREATE FUNCTION nick_of(CITEXT) RETURNS HSTORE LANGUAGE sql AS $$SELECT hstore(nick, NULL) FROM people WHERE email = $1$$
SELECT nick_of(author), replace(author, 'A', 'o') FROM posts
CREATE FUNCTION enrol(who CITEXT) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN INSERT INTO people (email) VALUES (who); RETURN true; EXCEPTION WHEN unique_violation THEN RETURN false; END $$
SELECT enrol('ADA@x'), enrol('new')
CREATE TABLE words (word TEXT PRIMARY KEY)
INSERT INTO words VALUES ('a'), ('A')
ALTER TABLE words ALTER word TYPE CITEXT -- fails
DELETE FROM words WHERE word = 'a'
ALTER TABLE words ALTER word TYPE CITEXT
INSERT INTO words VALUES ('a') -- fails
CREATE TABLE nodes (path LTREE PRIMARY KEY, up LTREE REFERENCES nodes, data HSTORE UNIQUE DEFAULT 'z=>NULL', more HSTORE[])
CREATE INDEX ON nodes USING gist (path)
CREATE INDEX ON nodes USING gin (data)
INSERT INTO nodes VALUES ('a', NULL, 'x=>1, y=>2', ARRAY['a=>"b\"c"'::hstore]), ('a.b', 'a', DEFAULT, NULL)
INSERT INTO nodes VALUES ('c', NULL, 'y=>2, x=>1') -- fails
INSERT INTO nodes VALUES ('c', 'd', NULL) -- fails
UPDATE nodes SET data['k'] = 'v' WHERE path ~ '*.b'
SELECT path || 'z', data || 'q=>1', data -> 'x', more, nlevel(path) FROM nodes WHERE path <@ 'a' ORDER BY path
SELECT key, value FROM nodes, each(data) ORDER BY 1
CREATE TEXT SEARCH DICTIONARY stems (TEMPLATE = snowball, language = 'french')
CREATE TEXT SEARCH CONFIGURATION plain_french (COPY = french)
ALTER TEXT SEARCH CONFIGURATION plain_french ALTER MAPPING FOR hword, hword_part, word WITH unaccent, stems
SELECT to_tsvector('plain_french', 'Hôtels de la Mer'), to_tsvector(('plain_' || 'french')::regconfig, 'Hôtels')
ALTER TABLE posts ADD found TSVECTOR GENERATED ALWAYS AS (to_tsvector('plain_french', title)) STORED
ALTER TEXT SEARCH CONFIGURATION plain_french DROP MAPPING FOR word -- refused
DROP EXTENSION unaccent -- fails
DROP EXTENSION unaccent CASCADE
DROP TEXT SEARCH DICTIONARY stems
DROP EXTENSION citext -- fails
DROP EXTENSION pg_trgm, citext CASCADE
SELECT * FROM posts ORDER BY 1
SELECT 'word' % 'words' -- fails
CREATE EXTENSION citext SCHEMA more
CREATE TABLE names (name more.citext UNIQUE, other more.citext REFERENCES names (name))
INSERT INTO names VALUES ('A', 'a')
ALTER SCHEMA more RENAME TO less
SELECT name = 'a', less.levenshtein(name, 'b') FROM names WHERE name OPERATOR(less.=) 'a'
INSERT INTO names VALUES ('a') -- fails
DROP SCHEMA less CASCADE
DROP EXTENSION IF EXISTS hstore, ltree, btree_gin, bloom, fuzzystrmatch, pgcrypto, "uuid-ossp" CASCADE
SELECT extname FROM pg_extension

-- gin.tar.xz in the folder of each release has the data of a single node with two shards that has run these lines.
CREATE EXTENSION pg_trgm
CREATE TABLE notes (id int PRIMARY KEY, tags text[], data jsonb, title text)
CREATE INDEX notes_tags ON notes USING gin (tags, data)
CREATE INDEX notes_title ON notes USING gin (upper(title) gin_trgm_ops) WHERE id > 0
COMMENT ON INDEX notes_title IS 'for the admin'
CREATE INDEX "not USING gin " ON notes USING gist (title gist_trgm_ops)
INSERT INTO notes SELECT n, ARRAY['t' || n], jsonb_build_object('n', n), 'note ' || n || 'x' FROM generate_series(1, 600) AS n

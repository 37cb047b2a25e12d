-- Writes, indexes and constraints.
CREATE TABLE users (id INT PRIMARY KEY, email TEXT UNIQUE, team INT, n INT DEFAULT 0)
CREATE INDEX ON users (team)
CREATE UNIQUE INDEX ON users (lower(email)) WHERE team = 1
INSERT INTO users SELECT g, 'u' || g, g % 3 FROM generate_series(1, 30) g
INSERT INTO users VALUES (31, 'u1') -- fails
INSERT INTO users VALUES (31, 'U1', 1) -- fails
INSERT INTO users VALUES (31, 'U1', 2), (32, NULL, 2), (33, NULL, 2)
SELECT id FROM users WHERE email = 'u7'
SELECT count(*) FROM users WHERE team = 2
SELECT id FROM users WHERE lower(email) = 'u1' AND team = 1
SELECT email FROM users ORDER BY email DESC LIMIT 4
SELECT email FROM users WHERE email > 'u7' ORDER BY 1
UPDATE users SET email = 'u2' WHERE id = 3 -- fails
UPDATE users SET email = 'new', id = 103 WHERE email = 'u3' RETURNING id
SELECT id FROM users WHERE email IN ('u3', 'new')
INSERT INTO users (id, email) VALUES (1, 'x'), (40, 'u2'), (41, 'y') ON CONFLICT DO NOTHING RETURNING id
INSERT INTO users (id, email) VALUES (50, 'u2'), (51, 'z') ON CONFLICT (email) DO UPDATE SET n = users.n + 1 RETURNING id, n
INSERT INTO users (id, email) VALUES (1, 'u4') ON CONFLICT (id) DO UPDATE SET email = excluded.email -- fails
MERGE INTO users u USING (VALUES (1, 5), (2, 0), (60, 7)) v(id, n) ON u.id = v.id WHEN MATCHED AND v.n = 0 THEN DELETE WHEN MATCHED THEN UPDATE SET n = v.n WHEN NOT MATCHED THEN INSERT (id, n) VALUES (v.id, v.n)
WITH gone AS (DELETE FROM users WHERE id > 100 RETURNING *) INSERT INTO users SELECT id - 30, email FROM gone RETURNING *
SELECT * FROM users
CREATE TABLE posts (id INT PRIMARY KEY, author INT REFERENCES users ON DELETE CASCADE ON UPDATE CASCADE, editor INT REFERENCES users ON DELETE SET NULL, parent INT REFERENCES posts ON DELETE CASCADE)
CREATE TABLE likes (post INT REFERENCES posts, fan INT REFERENCES users ON DELETE RESTRICT, UNIQUE NULLS NOT DISTINCT (post, fan))
INSERT INTO posts VALUES (1, 4, 5, NULL), (2, 5, 4, 1), (3, 6, 4, 2), (4, 6, 4, NULL)
INSERT INTO posts VALUES (5, 999, NULL, NULL) -- fails
INSERT INTO likes VALUES (4, 7), (4, NULL)
INSERT INTO likes VALUES (4, NULL) -- fails
DELETE FROM users WHERE id = 7 -- fails
DELETE FROM users WHERE id = 6 -- fails
UPDATE users SET id = 106 WHERE id = 6
UPDATE users SET id = 104 WHERE id = 4 -- fails
DELETE FROM users WHERE id = 4
SELECT * FROM posts
UPDATE posts p SET editor = u.id FROM users u WHERE u.email = 'u9' RETURNING p.*
CREATE TABLE seats (id INT PRIMARY KEY, place INT UNIQUE DEFERRABLE, next INT REFERENCES seats DEFERRABLE INITIALLY DEFERRED)
INSERT INTO seats VALUES (1, 1, 2), (2, 2, 1)
UPDATE seats SET place = 3 - place
UPDATE seats SET place = 1 WHERE id = 1 -- fails
INSERT INTO seats VALUES (3, 3, 4) -- fails
SELECT * FROM seats
TRUNCATE posts -- fails
TRUNCATE users CASCADE
SELECT count(*) FROM likes
INSERT INTO users VALUES (1, 'u1')
CREATE TABLE teams (id INT PRIMARY KEY, code INT UNIQUE)
CREATE TABLE players (id INT PRIMARY KEY, team INT REFERENCES teams ON DELETE CASCADE, code INT REFERENCES teams (code) ON DELETE SET NULL)
INSERT INTO teams VALUES (1, 10), (2, 20), (3, 30)
INSERT INTO players VALUES (1, 1, NULL), (2, 2, 10), (3, 3, 20), (4, 3, 30)
WITH gone AS (DELETE FROM teams WHERE id = 1 RETURNING *) INSERT INTO teams SELECT * FROM gone
SELECT * FROM players
MERGE INTO teams t USING (VALUES (2, 2), (9, 2)) v(id, new) ON t.id = v.id WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (v.new, 20)
SELECT * FROM players

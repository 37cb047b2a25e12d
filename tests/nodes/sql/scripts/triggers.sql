CREATE TABLE account (id INT PRIMARY KEY, parent INT, balance INT NOT NULL DEFAULT 0, is_fresh BOOLEAN)
CREATE TABLE leg (id SERIAL PRIMARY KEY, account INT REFERENCES account ON DELETE CASCADE, amount INT)
CREATE TABLE audit (id SERIAL, what TEXT)
INSERT INTO account (id, parent) SELECT n, nullif(n / 2, 0) FROM generate_series(1, 9) AS n
CREATE FUNCTION route(a INT) RETURNS TEXT LANGUAGE plpgsql AS $$ DECLARE p INT; BEGIN EXECUTE 'SELECT parent FROM acc' || 'ount WHERE id = $1' INTO STRICT p USING a; RETURN CASE WHEN p IS NULL THEN '' ELSE route(p) END || '/' || a; END $$
CREATE FUNCTION book() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN IF NEW.amount = 0 THEN RETURN NULL; END IF; UPDATE account SET balance = balance + NEW.amount, is_fresh = CURRENT_TIMESTAMP = now() WHERE id = NEW.account; INSERT INTO audit (what) VALUES (route(NEW.account)); RETURN NEW; END $$
CREATE TRIGGER book BEFORE INSERT ON leg FOR EACH ROW WHEN (NEW.amount < 100) EXECUTE FUNCTION book()
CREATE FUNCTION summary() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO audit (what) SELECT concat(TG_OP, TG_ARGV[0], sum(amount)) FROM gone; RETURN NULL; END $$
CREATE TRIGGER summary AFTER DELETE ON leg REFERENCING OLD TABLE AS gone EXECUTE FUNCTION summary(' of ')
INSERT INTO leg (account, amount) VALUES (9, 5), (3, 0), (9, 7), (2, 100) RETURNING *
INSERT INTO leg (account, amount) VALUES (77, 5) -- fails
CREATE VIEW rich AS SELECT id, balance, route(id) FROM account WHERE balance > 0
CREATE FUNCTION pay() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO leg (account, amount) VALUES (OLD.id, NEW.balance - OLD.balance); RETURN NEW; END $$
CREATE TRIGGER pay INSTEAD OF UPDATE ON rich FOR EACH ROW EXECUTE FUNCTION pay()
UPDATE rich SET balance = 20 RETURNING *
ALTER TABLE leg DISABLE TRIGGER book
INSERT INTO leg (account, amount) VALUES (1, 1)
TABLE account
DELETE FROM account WHERE id = 9
TABLE leg
TABLE audit
CREATE TABLE closing (account INT PRIMARY KEY)
CREATE FUNCTION close() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO closing VALUES (NEW.id); PERFORM 1 / NEW.balance; RETURN NULL; END $$
CREATE TRIGGER close AFTER UPDATE ON account FOR EACH ROW EXECUTE FUNCTION close()
UPDATE account SET balance = 1 WHERE id = 4
UPDATE account SET balance = 2 WHERE id = 4 -- fails
UPDATE account SET balance = 0 WHERE id = 4 -- fails
SELECT balance, (SELECT count(*) FROM closing) FROM account WHERE id = 4

-- DISABLE TRIGGER ALL switches off the side of each foreign key that is on its table.
CREATE TABLE parent (id int PRIMARY KEY, note text)
CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE ON UPDATE CASCADE, boss int REFERENCES child)
CREATE SCHEMA "Far"
CREATE TABLE "Far"."Late" (id int PRIMARY KEY, parent int REFERENCES parent INITIALLY DEFERRED)
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.note := 'stamped'; RETURN NEW; END $$
CREATE TRIGGER stamp BEFORE INSERT ON parent FOR EACH ROW EXECUTE FUNCTION stamp()
INSERT INTO parent VALUES (1), (2), (3), (4)
INSERT INTO child VALUES (1, 1), (2, 2), (3, 3), (4, 4)
ALTER TABLE IF EXISTS missing DISABLE TRIGGER ALL
ALTER TABLE missing DISABLE TRIGGER ALL -- fails
ALTER TABLE child DISABLE TRIGGER USER
INSERT INTO child VALUES (5, 9) -- fails
-- The child's side.
ALTER TABLE ONLY public.child DISABLE TRIGGER ALL
INSERT INTO child VALUES (5, 9, 99)
UPDATE child SET parent = 8 WHERE id = 5
DO $$ BEGIN INSERT INTO child VALUES (6, 7); INSERT INTO parent VALUES (6); UPDATE child SET boss = 98 WHERE id = 6; END $$
DELETE FROM parent WHERE id = 1
TABLE child
INSERT INTO "Far"."Late" VALUES (1, 9) -- fails
ALTER TABLE child VALIDATE CONSTRAINT child_parent_fkey -- refused
ALTER TABLE child DISABLE TRIGGER ALL, ADD FOREIGN KEY (boss) REFERENCES parent -- refused
ALTER TABLE U&"chil\0064" ENABLE TRIGGER ALL
INSERT INTO child VALUES (7, 9) -- fails
ALTER TABLE public.U&"chil!0064" UESCAPE '!' DISABLE TRIGGER ALL
DO $$ BEGIN ALTER TABLE U&"publi\0063".U&"chil!0064" UESCAPE '!' ENABLE TRIGGER ALL; END $$
INSERT INTO child VALUES (7, 9) -- fails
DO $$ BEGIN ALTER TABLE U&"chil\0064" DISABLE TRIGGER ALL; END $$
ALTER TABLE child RENAME TO kid
ALTER TABLE kid ADD extra int DEFAULT 1
INSERT INTO kid VALUES (7, 9)
ALTER TABLE kid RENAME TO child
ALTER TABLE child ENABLE TRIGGER ALL
INSERT INTO child VALUES (8, 9) -- fails
-- The orphans stay, and no write may rely on their parents.
UPDATE child SET extra = 2
UPDATE child SET parent = CASE id WHEN 5 THEN 9 ELSE 8 END WHERE id IN (5, 7) -- fails
SELECT child.id FROM child JOIN parent ON parent.id = child.parent
-- The parent's side.
ALTER TABLE "Far"."Late" DISABLE TRIGGER ALL, ENABLE TRIGGER ALL
INSERT INTO "Far"."Late" VALUES (1, 2)
ALTER TABLE parent DISABLE TRIGGER ALL
INSERT INTO parent VALUES (5) RETURNING *
INSERT INTO child VALUES (8, 9) -- fails
DELETE FROM parent WHERE id = 2
UPDATE parent SET id = 30 WHERE id = 3
DO $$ BEGIN DELETE FROM parent WHERE id = 4; INSERT INTO child VALUES (9, 5); END $$
TABLE child
TRUNCATE parent -- fails
ALTER TABLE parent ENABLE TRIGGER ALL
INSERT INTO parent VALUES (10) RETURNING *
DELETE FROM parent WHERE id = 5
TABLE child
ALTER TABLE "Far"."Late" DISABLE TRIGGER ALL
INSERT INTO "Far"."Late" VALUES (2, 99)
TABLE "Far"."Late"
-- Code may switch the keys too.
CREATE TABLE owners (id int PRIMARY KEY)
CREATE TABLE "Pets" (owner int REFERENCES owners ON DELETE CASCADE, seen int)
INSERT INTO owners VALUES (1), (2)
INSERT INTO "Pets" VALUES (1), (2)
DO $$ DECLARE name text; n int; BEGIN FOREACH name IN ARRAY '{owners,Pets}'::text[] LOOP EXECUTE format('ALTER TABLE public.%I DISABLE TRIGGER ALL', name); END LOOP; DELETE FROM owners WHERE id = 1; INSERT INTO "Pets" VALUES (7); n := count(*) FROM "Pets"; ALTER TABLE owners ENABLE TRIGGER ALL; ALTER TABLE ONLY "Pets" ADD note text, ENABLE TRIGGER ALL; DELETE FROM owners; n := n * 10 + count(*) FROM "Pets"; UPDATE "Pets" SET seen = n WHERE owner = 1; END $$
TABLE "Pets"
INSERT INTO "Pets" VALUES (8) -- fails

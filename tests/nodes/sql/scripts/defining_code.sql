-- Code may define a function with a SET clause for work_mem.
DO $$ BEGIN CREATE FUNCTION sorted() RETURNS int SET work_mem = '16MB' SET jit = off SET random_page_cost = 1.1 SET join_collapse_limit = 1 RETURN 1; PERFORM sorted(); END $$
SELECT proconfig FROM pg_proc WHERE proname = 'sorted'
DO $$ BEGIN ALTER FUNCTION sorted SET work_mem = '2MB'; END $$
SELECT proconfig FROM pg_proc WHERE proname = 'sorted'

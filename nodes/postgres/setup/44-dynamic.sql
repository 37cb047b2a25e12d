-- Adapts dynamic SQL when it runs, as catalog/bodies.py does with the rest of a body. The sandbox judges the result,
-- and so refuses whatever these functions miss.

-- Splits a text into tokens, which include spaces and comments. A regular expression cannot find the end of a dollar
-- quote, a nested comment or a continued string with escapes. So such a token first has the whole rest of the text, and
-- the search begins again after a dollar quote or a comment.
CREATE FUNCTION pg_catalog.txstore_tokens(script text) RETURNS text[] IMMUTABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $body$
DECLARE tokens text[] := '{}'; rest text COLLATE "C" := script; tag text COLLATE "C"; size int; depth int; BEGIN
    WHILE rest <> '' LOOP
        tokens := tokens || ARRAY(SELECT token[1] FROM regexp_matches(rest, $r$(?xi)
            \s+ | --[^\n\r]* | /\*(?:[^*]|\*+[^*/])*(?:\*+/|/\*.*) | "(?:[^"]|"")*" | '(?:[^']|'')*'
            | e'(?:[^'\\]|\\.|'')*'(?:\s+'.*|\s*--.*)? | \$(?:[a-z_\u0080-\U0010ffff][\w\u0080-\U0010ffff]*)?\$.*
            | [\w\u0080-\U0010ffff][\w$\u0080-\U0010ffff]* | .$r$, 'g') AS token);
        rest := tokens[cardinality(tokens)];
        tag := substring(rest FROM '^\$[^$]*\$');
        size := nullif(strpos(substr(rest, length(tag) + 1), tag), 0) + 2 * length(tag) - 1;
        IF starts_with(rest, '/*') THEN
            size := 0;
            depth := 0;
            LOOP
                size := nullif(regexp_instr(rest, '/\*|\*/', size + 1), 0) + 1;
                depth := depth + CASE substr(rest, size, 1) WHEN '*' THEN 1 ELSE -1 END;
                EXIT WHEN size IS NULL OR depth = 0;
            END LOOP;
        END IF;
        EXIT WHEN size IS NULL;
        tokens[cardinality(tokens)] := left(rest, size);
        rest := substr(rest, size + 1);
    END LOOP;
    RETURN tokens;
END $body$;

-- Returns a token with a string in dollar quotes as an ordinary literal, and any other token as it is.
CREATE FUNCTION pg_catalog.txstore_plain_token(token text) RETURNS text IMMUTABLE LANGUAGE sql
    RETURN coalesce('''' || replace((regexp_match(token COLLATE "C", '^(\$[^$]*\$)(.*)\1$'))[2], '''', '''''') || '''', token);

-- Turns the keywords for the clock and the session into calls. It leaves out those that may be the alias of a column.
CREATE FUNCTION pg_catalog.txstore_with_calls(tokens text[]) RETURNS text IMMUTABLE LANGUAGE sql RETURN (
    WITH numbered AS (SELECT token COLLATE "C", n FROM unnest(tokens) WITH ORDINALITY AS t (token, n)),
        words AS (SELECT n, lower(token) AS word, lag(lower(token), 1, '') OVER (ORDER BY n) AS before,
            lead(lower(token), 1, '') OVER (ORDER BY n) AS after FROM numbered WHERE token !~ '^(\s|--|/\*)'),
        calls AS (SELECT n, format('"%s"%s', word, CASE WHEN after <> '(' THEN '()' END) AS call FROM words
            WHERE word ~ '^(current_(timestamp|date|time|catalog)|localtime(stamp)?|session_user)$' AND before NOT IN ('as', '.')
                AND (before, word) <> ('to', 'session_user')
                AND (after !~ '^([,)]|from|into|where|union|intersect|except|order|limit|)$' OR before ~ (
                    '^([-+*/<>=~!@#%^&|`?(\[,:]|all|and|between|both|by|default|distinct|else|from|having|in|on|or|return'
                    '|returning|select|symmetric|to|using|zone)$')))
    SELECT string_agg(coalesce(call, token), '' ORDER BY n) FROM (
        SELECT n, max(token) AS token, max(call) AS call
        FROM (SELECT n, token, NULL FROM numbered UNION ALL SELECT n, NULL, call FROM calls) AS both_kinds (n, token, call)
        GROUP BY n) AS merged);

-- Turns a SET or a RESET of one setting into set_config, which reaches the session, or refuses it.
CREATE FUNCTION pg_catalog.txstore_without_set(statement text) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE item text := $r$(?:(?!default\M)[a-z_][\w$]*|\d+(?:\.\d+)?|"(?:[^"]|"")+"|'(?:[^']|'')*')$r$;
    written text := regexp_replace(regexp_replace(statement COLLATE "C",
        '^\s*reset\s+(?!(?:all|role)\M)([\w.]+)\s*$', 'SET \1 TO DEFAULT', 'i'),
        $r$^(\s*set\s+(?:session\s+|local\s+)?)time\s+zone(?=\s*'|\s+default\M)$r$, '\1timezone TO', 'i');
    parts text[] := regexp_match(written COLLATE "C", format(
        '^\s*set\s+(?:session\s+|(local)\s+)?([a-z_][\w.]*)\M\s*(?:=|to\M)\s*(?:default|(%1$s(?:\s*,\s*%1$s)*))\s*$', item), 'i'); BEGIN
    IF parts IS NULL THEN RETURN statement; END IF;
    RETURN format('SELECT WHERE pg_catalog.set_config(%L, %L, %L) IS NULL', parts[2], (
        SELECT string_agg(CASE lower(parts[2] COLLATE "C") WHEN 'search_path' THEN quote_ident(value) ELSE value END, ', ' ORDER BY n)
        FROM regexp_matches(parts[3] COLLATE "C", item, 'gi') WITH ORDINALITY AS m (word, n), LATERAL (SELECT CASE
            WHEN word[1] ~ '^''' THEN replace(left(substr(word[1], 2), -1), '''''', '''') WHEN word[1] ~ '^\d' THEN word[1]
            ELSE (parse_ident(word[1]))[1] END) AS v (value)), parts[1] IS NOT NULL);
END $$;

-- Decodes the Unicode escapes of a name in double quotes, whose escape character is `mark`.
CREATE FUNCTION pg_catalog.txstore_unescaped(quoted text, mark text) RETURNS text IMMUTABLE LANGUAGE sql RETURN quote_ident(
    unistr(CASE mark WHEN '\' THEN replace(left(substr(quoted, 2), -1), '""', '"')
        ELSE replace(replace(replace(replace(left(substr(quoted, 2), -1), '""', '"'), '\', '\005C'),
            mark || mark, '\' || lpad(to_hex(ascii(mark)), 4, '0')), mark, '\') END));

-- Does for DISABLE or ENABLE TRIGGER ALL what ddl/key_triggers.py does outside of code. `words` lacks spaces and comments.
CREATE FUNCTION pg_catalog.txstore_without_all_triggers(statement text, words text[]) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE parts text[] := regexp_match(array_to_string(words, ' ') COLLATE "C", format(
    '^alter table (?:if exists )?(?:only )?(%1$s(?: \. %1$s)?) (?:.* )?(disable|enable) trigger all(?: , |$)',
    $r$(?:u & "(?:[^"]|"")+"(?: uescape '.')?|[^ "]+|"(?:[^"]|"")+")$r$), 'i'); escaped text[]; BEGIN
    IF parts IS NULL OR NOT pg_has_role('postgres', 'USAGE') THEN RETURN statement; END IF;
    FOR escaped IN SELECT regexp_matches(parts[1] COLLATE "C", $r$((?:(u & ))?("(?:[^"]|"")+")(?: uescape '(.)')?)$r$, 'gi') LOOP
        CONTINUE WHEN escaped[2] IS NULL;
        parts[1] := replace(parts[1], escaped[1], txstore_unescaped(escaped[3], coalesce(escaped[4], '\')));
    END LOOP;
    RETURN format(E'%s\n; SELECT WHERE pg_catalog.txstore_switch_in_code(pg_catalog.to_regclass(%L)::pg_catalog.int8, %L)',
        regexp_replace(statement COLLATE "C", '(able\s+trigger\s+)all\M', '\1USER', 'gi'), parts[1], lower(parts[2] COLLATE "C") = 'disable');
END $$;

-- Stands in for a trigger's TRUNCATE, like `txstore_refresh`, and returns false. The triggers of its tables get the
-- search path of its caller.
CREATE FUNCTION pg_catalog.txstore_truncate(tables regclass[], cascades bool) RETURNS bool STRICT LANGUAGE plpgsql AS $$ BEGIN
    EXECUTE pg_catalog.txstore_truncation(tables, cascades);
    RETURN false;
END $$;

-- Returns that statement, and reports each table that it will empty.
CREATE FUNCTION pg_catalog.txstore_truncation(tables regclass[], cascades bool) RETURNS text STRICT LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
DECLARE statement text := format('TRUNCATE %s %s', array_to_string(tables, ', '), CASE WHEN cascades THEN 'CASCADE' END);
    each record; BEGIN
    IF pg_trigger_depth() = 0 OR txstore_real_current_setting('debug_print_parse') <> 'on' THEN
        RAISE feature_not_supported USING MESSAGE = 'txstore_truncate outside a trigger: use TRUNCATE';
    END IF;
    FOR each IN WITH RECURSIVE emptied (id) AS (SELECT unnest(tables)::oid
            UNION SELECT conrelid FROM emptied JOIN pg_constraint ON confrelid = id AND cascades)
        SELECT id, relname, relkind FROM emptied JOIN pg_class ON oid = id
    LOOP
        IF each.relkind <> 'r' THEN
            RAISE wrong_object_type USING MESSAGE = format('"%s" is not a table', each.relname);
        ELSIF NOT has_table_privilege(each.id, 'TRUNCATE') THEN
            RAISE insufficient_privilege USING MESSAGE = format('permission denied for table %s', each.relname);
        END IF;
        RAISE LOG SQLSTATE 'TX013' USING MESSAGE = each.id, DETAIL = statement;
        PERFORM txstore_note_truncation(each.id::int8);
    END LOOP;
    RETURN statement;
END $$;

-- Turns a TRUNCATE into a query that calls that function. It returns NULL for one with RESTART IDENTITY.
CREATE FUNCTION pg_catalog.txstore_without_truncate(words text[]) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE name text := format('%1$s(?: \. %1$s)?', '(?:[^ ",.*]+|"(?:[^"]|"")+")');
    parts text[] := regexp_match(array_to_string(words, ' ') COLLATE "C", format(
        '^truncate (?:table )?(%1$s(?: , %1$s)*)(?: continue identity)?(?: restrict| (cascade))?$',
        format('(?:only )?(?!only )%s(?: \*)?', name)), 'i'); BEGIN
    RETURN format('SELECT WHERE pg_catalog.txstore_truncate(%L::pg_catalog.text[]::pg_catalog.regclass[], %L)',
        array_agg(item[1] ORDER BY number), parts[2] IS NOT NULL)
    FROM regexp_matches(parts[1] COLLATE "C", format('(?:only )?(?!only )(%s)', name), 'gi') WITH ORDINALITY AS m (item, number)
    HAVING count(*) > 0;
END $$;

-- Adapts one statement. DDL gets the calls of 41-replay.sql, whose last one returns as many rows as CREATE TABLE AS has.
CREATE FUNCTION pg_catalog.txstore_adapted_statement(tokens text[]) RETURNS text STABLE LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE words text[] := ARRAY(SELECT txstore_plain_token(t) FROM unnest(tokens) AS t WHERE t COLLATE "C" !~ '^(\s|--|/\*)');
    command text := lower(words[1] COLLATE "C"); plain text;
    has_channel bool := words[2] COLLATE "C" ~ '^[^[:punct:][:digit:]]|^["_]'; BEGIN
    IF command IN ('listen', 'unlisten') AND cardinality(words) = 2 AND (has_channel OR command || words[2] = 'unlisten*') THEN
        RETURN format('SELECT WHERE pg_catalog.txstore_listen(%L, %L)',
            CASE WHEN has_channel THEN (parse_ident(words[2]))[1]::name ELSE '' END, command = 'listen');
    ELSIF command = 'notify' AND has_channel
        AND (cardinality(words) = 2 OR cardinality(words) = 4 AND words[3] = ',' AND words[4] ~* $r$^('.*|e'([^'\\]|\\.|'')*'$)$r$) THEN
        RETURN format('SELECT WHERE pg_catalog.pg_notify(%L, %s) IS NULL', (parse_ident(words[2]))[1]::name, coalesce(words[4], ''''''));
    ELSIF command IN ('analyze', 'analyse') AND array_to_string(words, ' ') COLLATE "C" !~ '[();]' THEN
        -- Statistics renew themselves, so the tables only have to exist.
        RETURN format('SELECT WHERE %L::pg_catalog.text[]::pg_catalog.regclass[] IS NULL', string_to_array(
            array_to_string(words[CASE lower(words[2] COLLATE "C") WHEN 'verbose' THEN 3 ELSE 2 END:], ' '), ' , '));
    ELSIF command = 'set' AND lower(words[2] COLLATE "C") = 'constraints' AND txstore_without_modes(words) IS NOT NULL THEN
        RETURN txstore_without_modes(words);
    ELSIF command = 'reset' AND lower(words[2] COLLATE "C") = 'all' AND cardinality(words) = 2 THEN
        RETURN 'SELECT WHERE pg_catalog.txstore_reset_all()';
    ELSIF command IN ('set', 'reset', 'lock') THEN
        plain := string_agg(CASE WHEN t COLLATE "C" ~ '^(--|/\*((?!/\*).)*$)' THEN ' ' ELSE txstore_plain_token(t) END, '' ORDER BY n)
            FROM unnest(tokens) WITH ORDINALITY AS u (t, n);
        RETURN txstore_without_lock(txstore_without_set(plain));
    ELSIF command IN ('select', 'with', 'insert', 'update', 'delete', 'merge', 'values', 'call', '(') THEN
        RETURN txstore_with_calls(tokens);
    ELSIF command = 'truncate' AND pg_trigger_depth() > 0 AND txstore_without_truncate(words) IS NOT NULL THEN
        RETURN txstore_without_truncate(words);
    ELSIF command IN ('create', 'alter', 'drop', 'comment', 'grant', 'revoke', 'truncate', 'refresh', 'reindex') THEN
        plain := CASE WHEN command IN ('create', 'alter') THEN txstore_with_calls(tokens) ELSE array_to_string(tokens, '') END;
        plain := txstore_without_all_triggers(txstore_without_concurrently(plain), words);
        RETURN format(E'SELECT WHERE pg_catalog.txstore_record(%L, %L);%s\n;SELECT FROM pg_catalog.generate_series(1, pg_catalog.txstore_checkpoint())',
            array_to_string(tokens, ''), plain,
            CASE command WHEN 'truncate' THEN format('SELECT WHERE pg_catalog.txstore_run_ddl(%L, true)', plain) ELSE plain END);
    END IF;
    RETURN array_to_string(tokens, '');
END $$;

-- Returns what to run in place of a text with any number of statements. A body after BEGIN ATOMIC has semicolons too.
CREATE FUNCTION pg_catalog.txstore_adapted(script text) RETURNS text STABLE STRICT LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE token text COLLATE "C"; before text COLLATE "C" := ''; is_in_body bool := false; tokens text[] := '{}'; adapted text[]; BEGIN
    IF script COLLATE "C" !~* ('(^|[;/\n\r])\s*((re)?set|lock|notify|(un)?listen|analy[sz]e|create|alter|drop|comment|grant|revoke|truncate|refresh|reindex)\M'
        '|\m(current_(time|date|catalog)|localtime|session_user)') THEN
        RETURN script;
    END IF;
    FOREACH token IN ARRAY txstore_tokens(txstore_without_invalidation(script)) LOOP
        IF token = ';' AND NOT is_in_body THEN
            adapted := adapted || txstore_adapted_statement(tokens);
            tokens := '{}';
        ELSE
            tokens := tokens || token;
        END IF;
        CONTINUE WHEN token ~ '^(\s|--|/\*)';
        is_in_body := CASE lower(token) WHEN 'atomic' THEN is_in_body OR before = 'begin'
            WHEN 'end' THEN is_in_body AND before NOT IN (';', 'atomic') ELSE is_in_body END;
        before := lower(token);
    END LOOP;
    RETURN array_to_string(adapted || txstore_adapted_statement(tokens), ';');
END $$;

-- Runs a SET, RESET, LOCK TABLE, NOTIFY, LISTEN or ANALYZE of a function in SQL. The sandbox takes its statements for ours, so it must run
-- nothing but a call that txstore_adapted_statement has made. It has the role and the search path of its caller.
CREATE FUNCTION pg_catalog.txstore_run_command(statement text) RETURNS bool STRICT LANGUAGE plpgsql AS $$ BEGIN
    IF NOT pg_catalog.txstore_real_current_setting('debug_print_parse')::pg_catalog.bool THEN  -- its plan would hide the effect
        RAISE feature_not_supported USING MESSAGE = 'txstore_run_command outside a function: send the command itself';
    END IF;
    EXECUTE pg_catalog.txstore_call_for(statement);
    RETURN false;
END $$;

CREATE FUNCTION pg_catalog.txstore_call_for(statement text) RETURNS text LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET debug_print_parse = off SET debug_print_plan = off AS $$
DECLARE call text := txstore_adapted_statement(txstore_tokens(statement)); BEGIN
    IF statement COLLATE "C" !~* '^ *((re)?set|lock|notify|(un)?listen|analy[sz]e)\M' OR NOT starts_with(call, 'SELECT WHERE ') THEN
        PERFORM txstore_refuse(format('this command in a function (%s): send it by itself', left(trim(statement), 200)));
    END IF;
    RETURN call;
END $$;

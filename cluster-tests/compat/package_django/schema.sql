CREATE EXTENSION citext;
CREATE SCHEMA sales;
CREATE SCHEMA searched;
CREATE TYPE mood AS ENUM ('Glad', 'sad');
CREATE DOMAIN amount AS numeric(10, 2);
CREATE DOMAIN price AS amount;
CREATE DOMAIN code AS char(6);
CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);

DO $$ DECLARE type text; BEGIN
  FOREACH type IN ARRAY '{int2, int4, int8, numeric, float4, float8, text, varchar, citext, uuid, bool, bytea, date,
    time, timetz, timestamp, timestamptz, interval, inet, cidr, mood, price, code, jsonb}'::text[] LOOP
    EXECUTE format('CREATE TABLE key_%s (id %1$s PRIMARY KEY)', type);
  END LOOP;
END $$;
CREATE TABLE key_char (id char(6) PRIMARY KEY);
CREATE TABLE key_caseless (id text COLLATE caseless PRIMARY KEY);
CREATE TABLE sales."Lines" (cost price, day date, who citext, note text, PRIMARY KEY (day, who, cost) INCLUDE (note));
CREATE TABLE searched.events (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE early_events PARTITION OF searched.events DEFAULT;

CREATE TABLE shop_author (id serial PRIMARY KEY, name text, details jsonb);
CREATE TABLE shop_poet (author_ptr_id int PRIMARY KEY);
CREATE TABLE shop_book (id serial PRIMARY KEY, title text, author_id int);
CREATE TABLE shop_shelf (id serial PRIMARY KEY);
CREATE TABLE shop_shelf_books (id serial PRIMARY KEY, shelf_id int, book_id int);
CREATE VIEW shop_overview AS SELECT id FROM shop_book;
CREATE FUNCTION count_books() RETURNS bigint STABLE LANGUAGE sql AS 'SELECT count(*) FROM shop_book';
CREATE FUNCTION add_shelf() RETURNS void LANGUAGE sql AS 'INSERT INTO shop_shelf DEFAULT VALUES';

CREATE SCHEMA north;
CREATE SCHEMA south;
CREATE TABLE north.shop_note (id int PRIMARY KEY);
CREATE TABLE south.shop_note (id int PRIMARY KEY);
CREATE TABLE shop_folder (id int PRIMARY KEY, parent_id int, kind_id int, target_id int);
CREATE TABLE shop_paper (id int PRIMARY KEY, tenant text, folder_id int);
CREATE TABLE shop_folder_links (id serial PRIMARY KEY, folder_id int, paper_id int);
CREATE TABLE django_content_type (id serial PRIMARY KEY, app_label text, model text);
-- After such changes, the feed would invalidate these tables at its next heartbeat, in the middle of a later test.
CREATE ROLE north;
CREATE ROLE south;
GRANT USAGE ON SCHEMA north TO north;
GRANT USAGE ON SCHEMA south TO south;
GRANT SELECT ON north.shop_note, shop_folder_links TO north;
GRANT SELECT ON south.shop_note, shop_folder_links TO south;
ALTER TABLE shop_folder_links ENABLE ROW LEVEL SECURITY;

CREATE TABLE barrier (id uuid PRIMARY KEY);
CREATE PUBLICATION larder FOR ALL TABLES;

-- Makes Postgres write every type of record that changes pages. Run by judge.rs; :other is a
-- connection string for second sessions.
\set ON_ERROR_STOP on
\set QUIET on
\o /dev/null
create extension dblink;
create extension bloom;
create extension btree_gist;

-- Heap: inserts, updates of all kinds, deletes, pruning, freezing, the visibility map.
create table h (a int primary key, b text, c int) with (fillfactor = 80);
insert into h select i, repeat('x', i % 90), 0 from generate_series(1, 1500) i;
update h set c = c + 1 where a % 3 = 0;
update h set b = repeat('y', 40) || b where a % 7 = 0;
update h set a = -a where a % 11 = 0;
delete from h where a % 13 = 0;
do $$ begin for i in 1..40 loop update h set c = i where a = 5; end loop; end $$;
vacuum h;
vacuum (freeze, disable_page_skipping) h;
-- Every way to clear marks in the visibility map.
insert into h values (100001, 'after freezing', 0);
update h set c = c + 1 where a = 1;
update h set b = repeat('z', 2000) where a in (2, 600);
delete from h where a = 1201;
vacuum (freeze) h;
begin; select * from h where a in (1, 1400) for update; rollback;
begin;
  select * from h where a = 900 for key share;
  savepoint s;
  update h set c = 7 where a = 900;
  rollback to s;
commit;
create table copied (a int, b text);
\copy copied from program 'seq 1 3000 | sed "s/$/\tcopied/"'
begin;
truncate copied;
\copy copied from program 'seq 1 3000 | sed "s/$/\tfrozen/"' with (freeze)
commit;
\copy copied from program 'seq 1 10 | sed "s/$/\tcopied/"'
create table parts (a int, b text) partition by list (a);
create table part1 partition of parts for values in (1);
create table part2 partition of parts for values in (2);
insert into parts select 1, 'moves' from generate_series(1, 20);
update parts set a = 2;
create table toasted (a int, b text);
alter table toasted alter b set storage external;
insert into toasted select i, repeat(md5(i::text), 300) from generate_series(1, 10) i;
update toasted set b = b || 'more' where a < 5;
delete from toasted where a > 7;
vacuum toasted;

-- Row locks of several transactions at once.
select dblink_connect('one', :'other'), dblink_connect('two', :'other');
select dblink_exec('one', 'begin'), dblink_exec('two', 'begin');
select * from dblink('one', 'select a from h where a in (1, 4, 8) for share') as t(a int);
select * from dblink('two', 'select a from h where a in (1, 4, 8) for share') as t(a int);
select dblink_exec('one', 'commit'), dblink_exec('two', 'commit');
select dblink_exec('one', 'begin'),
  dblink_exec('one', 'update h set c = 100 where a in (1, 10, 14)');
select a from h where a in (1, 10, 14) for key share;
select dblink_exec('one', 'commit');
update h set c = 101 where a in (1, 10);
vacuum (freeze) h;

-- Speculative insertion; the second time the index function itself inserts the same key at the
-- worst moment.
create table spec (a int);
create function insert_again(int) returns void language plpgsql
  as $$ begin insert into spec values ($1); end $$;
create function key_of(int) returns int language plpgsql immutable as $$
declare calls int := current_setting('test.calls')::int;
begin
  perform set_config('test.calls', (calls - 1)::text, false);
  if calls = 1 then perform insert_again($1); end if;
  return $1;
end $$;
set test.calls = 0;
create unique index on spec (key_of(a));
insert into spec values (1), (2) on conflict do nothing;
set test.calls = 2;
insert into spec values (3) on conflict do nothing;
set test.calls = 0;

-- B-tree: wide keys make many levels of few rows; equal keys make posting lists.
create table b (a int, wide text, same int);
alter table b alter wide set storage plain;
create index b_wide on b (wide);
create index b_same on b (same);
create index b_a on b (a);
create function wide(int) returns text language sql immutable
  as $$ select string_agg(md5(($1 * 100 + i)::text), '') from generate_series(1, 60) i $$;
do $$ begin
  for i in 1..500 loop insert into b values (i * 37 % 500, wide(i), i % 3); end loop;
end $$;
insert into b select i, null, i % 5 from generate_series(1, 4000) i;
do $$ begin for i in 1..800 loop insert into b values (-i, null, i % 5); end loop; end $$;
delete from b where same = 1 and a % 2 = 0;
vacuum b;
-- Deletes rows and lets an index scan find them dead, so that the next insertions remove them from
-- the index.
delete from b where a between 100 and 1500;
set enable_seqscan = off; set enable_bitmapscan = off;
select count(*) from (select a from b where a between 50 and 1600 order by a) t;
select count(*) from (select same from b where same = 2 order by same) t;
do $$ begin for i in 1..900 loop insert into b values (100 + i % 60, null, 2); end loop; end $$;
reset enable_seqscan; reset enable_bitmapscan;
delete from b where wide is not null and wide > '2';
vacuum b;
vacuum b;
insert into b select i, wide(i), 9 from generate_series(1000, 1060) i;
delete from b;
vacuum b;
vacuum b;
-- The root is a page with one child now; its next split has to tell the metapage.
insert into b select i, null, 9 from generate_series(1, 1000) i;

-- Hash: buckets split, overflow pages come and go.
create table ha (a int, b int);
create index ha_a on ha using hash (a);
insert into ha select i, i from generate_series(1, 4000) i;
insert into ha select 7, i from generate_series(1, 1500) i;
delete from ha where a = 7 and b % 3 <> 0;
vacuum ha;
insert into ha select i, i from generate_series(4001, 6000) i;
delete from ha where a % 4 <> 0 or a = 7;
vacuum ha;
insert into ha select 9, i from generate_series(1, 300) i;
delete from ha where a = 9;
set enable_seqscan = off; set enable_bitmapscan = off;
select count(*) from ha where a = 9;
reset enable_seqscan; reset enable_bitmapscan;
do $$ begin for i in 1..300 loop insert into ha values (9, i); end loop; end $$;
create index on ha using hash (b);

-- GIN: the pending list, posting trees, and their pages' end.
create table g (a int, words int[]);
create index g_fast on g using gin (words) with (gin_pending_list_limit = 64);
create index g_slow on g using gin (words) with (fastupdate = off);
insert into g select i, array[1, i % 10, i, i * 7 % 1000] from generate_series(1, 1500) i;
do $$ begin for i in 1..200 loop insert into g values (i, array[1, 2, i]); end loop; end $$;
vacuum g;
delete from g where a % 3 = 0;
vacuum g;
create table tree (words int[]);
create index on tree using gin (words) with (fastupdate = off);
\copy tree from program 'yes {1} | head -3000'
begin;
\copy tree from program 'yes {1} | head -9000'
rollback;
\copy tree from program 'yes {1} | head -2000'
vacuum tree;
vacuum tree;
\copy tree from program 'yes {1} | head -100'
insert into g select i, array[1, 2, 3] from generate_series(1, 300) i;
select gin_clean_pending_list('g_fast');
create index on g using gin (words);

-- GiST.
create table gi (a int, p point, r int4range);
create index gi_p on gi using gist (p);
create index gi_r on gi using gist (r);
insert into gi select i, point(i * 37 % 1000, i * 91 % 1000), int4range(i, i + 10)
  from generate_series(1, 3000) i;
delete from gi where a % 3 = 0;
vacuum gi;
delete from gi where p <@ box '((0, 0), (700, 1000))';
set enable_seqscan = off; set enable_bitmapscan = off;
select count(*) from (select * from gi where p <@ box '((0, 0), (1000, 1000))') t;
do $$ begin
  for i in 1..600 loop
    insert into gi values (i, point(i % 50, i % 70), int4range(i, i + 2));
  end loop;
end $$;
reset enable_seqscan; reset enable_bitmapscan;
delete from gi;
vacuum gi;
vacuum gi;
insert into gi select i, point(i, i), int4range(i, i + 10) from generate_series(1, 300) i;
create index on gi using gist (p) with (buffering = on);
create index on gi using gist (a);

-- SP-GiST.
create table sp (a int, t text, p point);
create index sp_t on sp using spgist (t);
create index sp_p on sp using spgist (p);
create index sp_k on sp using spgist (p kd_point_ops);
insert into sp select i, md5(i::text) || repeat('q', i % 50), point(i * 37 % 1000, i * 91 % 1000)
  from generate_series(1, 2500) i;
insert into sp select i, 'http://example.org/' || i || repeat('/path', i % 20), point(1, 1)
  from generate_series(1, 1200) i;
insert into sp values (0, null, null), (0, 'http://exa', null), (0, 'h', null);
insert into sp select i, chr(i + 200) || 'http', null from generate_series(1, 300) i;
delete from sp where a % 3 <> 0;
vacuum sp;
insert into sp select i, md5(i::text), point(i % 10, i % 20) from generate_series(2500, 3500) i;
delete from sp where a > 100;
vacuum sp;
vacuum sp;
create table sp_small (t text);
create index on sp_small using spgist (t);
insert into sp_small select i::text from generate_series(1, 20) i;
delete from sp_small where t > '3';
vacuum sp_small;

-- BRIN: a revmap of more than one page, summaries that grow, ranges without one.
create table br (a int, t text) with (fillfactor = 10);
insert into br select i, repeat('b', 700) from generate_series(1, 1500) i;
create index br_a on br using brin (a) with (pages_per_range = 1);
create index br_t on br using brin (t, a) with (pages_per_range = 2, autosummarize = off);
insert into br select i, repeat('b', 700) from generate_series(1501, 1800) i;
select brin_summarize_new_values('br_a'), brin_summarize_new_values('br_t');
update br set a = a + 100000 where a % 40 = 0;
insert into br select -i, repeat('c', 10 * i) from generate_series(1, 60) i;
select brin_desummarize_range('br_a', 3), brin_summarize_range('br_a', 3);
update br set t = repeat('long', i) from generate_series(50, 100) i where a = i * 3 + 1;
vacuum br;

-- Sequences, and generic records.
create sequence s;
select nextval('s') from generate_series(1, 100);
select setval('s', 7);
alter sequence s increment 3;
create table bl (a int, b int);
create index bl_ab on bl using bloom (a, b);
insert into bl select i, i from generate_series(1, 2000) i;
delete from bl where a % 2 = 0;
vacuum bl;
insert into bl select i, i from generate_series(1, 500) i;

-- Rewrites, truncation and what comes after it on the same pages.
vacuum full h;
cluster b using b_a;
delete from copied where a > 100;
vacuum copied;
\copy copied from program 'seq 1 2000 | sed "s/$/\tagain/"'
vacuum (freeze) copied;
delete from copied where a = 1999;
create unlogged table u (a int primary key);
insert into u select generate_series(1, 10);
alter table u set logged;

-- Data with PostGIS and pgvector, and an empty database into which its dump is restored.
CREATE EXTENSION postgis;
CREATE EXTENSION vector;
INSERT INTO spatial_ref_sys
SELECT 990001, 'shop', 1, srtext, proj4text FROM spatial_ref_sys WHERE srid = 3857;
CREATE TABLE place (spot geometry(Point, 990001), taste vector(2));
INSERT INTO place SELECT ST_Point(n, n, 990001), ARRAY[n, n] FROM generate_series(1, 500) n;
CREATE INDEX ON place USING gist (spot);
CREATE INDEX ON place USING hnsw (taste vector_l2_ops);
CREATE DATABASE again TEMPLATE template0;

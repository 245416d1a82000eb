DROP TABLE IF EXISTS fence, ledger;
CREATE TABLE fence AS SELECT 0::bigint AS token, 0::bigint AS writes;
CREATE TABLE ledger (position serial, token bigint, id text UNIQUE);

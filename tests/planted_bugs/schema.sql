DROP TABLE IF EXISTS fence, ledger;
CREATE TABLE fence (name text PRIMARY KEY, token bigint NOT NULL, writes bigint NOT NULL);
INSERT INTO fence VALUES ('ledger', 0, 0);
CREATE TABLE ledger (position serial, token bigint, id text UNIQUE);

-- An outbox as 0.6.0 wrote it. Every release must read this.
PRAGMA application_id = 1114787682;
PRAGMA user_version = 1;
BEGIN TRANSACTION;
CREATE TABLE events (
    position integer primary key,
    author text not null,
    topic text not null,
    epoch text not null,
    seq integer not null,
    detail blob not null,
    meta blob not null,
    checksum integer not null
);
INSERT INTO "events" VALUES(1,'03a107bff3ce10be1d70dd18e74bc09967e4d6309ba50d5f1ddc8664125531b8','sales.a','b015ea7c6f7408cb',1,X'7B2263656E7473223A3435307D',X'7B226964223A2273616C652D31222C227473223A313739383930363735373334302C226B6579223A226261736B6574222C2268656164657273223A7B227368696674223A226C617465227D7D',1654333331);
COMMIT;

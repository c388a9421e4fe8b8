-- Fencing in MySQL and MariaDB: see docs/guide/fencing.md. $token and $floor come from the grant.
--
-- Timeouts end the transaction of a paused holder. Set the first three to your TTL, which is 30 s here. Set
-- the last one to a third of it, so that other connections of the paused process give up before they get the row.
--
-- * Your own work must send its next statement within the TTL. A long statement delays the successor until it ends.
-- * Turn off the driver's automatic reconnection, which would continue outside the transaction.
-- * Connect to the server directly, because ProxySQL does not forward these timeouts.
-- * The user needs only SELECT and UPDATE on the table.
--
-- How to react, at every isolation level:
--
-- * The SELECT returns no row: the token is stale. Roll back and stop. Do not rely on the row count of an UPDATE,
--   which omits a row that already had the new values.
-- * Error 1205 (lock wait timeout), 1213 (deadlock), or MariaDB's 1020 (record has changed): roll back and retry.
-- * The connection ends: a timeout has rolled the transaction back. If you still hold the lock, reconnect and retry.

CREATE TABLE account (id varchar(200) PRIMARY KEY, balance bigint NOT NULL, fence bigint NOT NULL DEFAULT 0) ENGINE = InnoDB;

-- each transaction
SET SESSION wait_timeout = 30, net_read_timeout = 30, net_write_timeout = 30, innodb_lock_wait_timeout = 10;
START TRANSACTION;
UPDATE account SET fence = GREATEST(fence, $floor) WHERE id = $id AND fence <= $token;
SELECT balance FROM account WHERE id = $id AND fence <= $token FOR UPDATE;
UPDATE account SET balance = $balance WHERE id = $id AND fence <= $token;
COMMIT;

-- after the commit or a rollback, so that the connection can idle in a pool
SET SESSION wait_timeout = DEFAULT, net_read_timeout = DEFAULT, net_write_timeout = DEFAULT, innodb_lock_wait_timeout = DEFAULT;

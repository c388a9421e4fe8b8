import holdfast.client.Held;
import holdfast.client.Holdfast;
import holdfast.client.Options;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;

/**
 * Changes a row in a transaction that refuses former holders. It needs PostgreSQL's JDBC driver,
 * and a URL in {@code JDBC_URL}, such as {@code jdbc:postgresql://localhost/app?user=app}.
 *
 * <p>docs/guide/fencing.md explains the statements, and the errors after which to repeat them.
 */
public final class PostgresFence {
  private static final String LOCK = "doc/a";
  private static final String SETUP =
      """
      SELECT pg_advisory_xact_lock(1);
      CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
      INSERT INTO doc SELECT 'a', '', 0 WHERE NOT EXISTS (SELECT FROM doc WHERE id = 'a')
      """;
  private static final String END_FORMER_HOLDERS =
      """
      SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()
      AND NULLIF(split_part(application_name, md5(?) || ':', 2), '')::bigint < ?
      """;
  private static final String LIMIT_PAUSES =
      "SET LOCAL idle_in_transaction_session_timeout = '30s'";
  private static final String SHOW_TOKEN =
      "SELECT set_config('application_name', md5(?) || ':' || ?, true)";
  private static final String READ =
      "UPDATE doc SET fence = GREATEST(fence, ?) WHERE id = 'a' AND fence <= ? RETURNING body";
  private static final String WRITE = "UPDATE doc SET body = ? WHERE id = 'a' AND fence <= ?";

  private PostgresFence() {}

  public static void main(String[] arguments) throws SQLException, InterruptedException {
    try (var db = DriverManager.getConnection(System.getenv("JDBC_URL"));
        var hf = Holdfast.connect(new Options().ttl(Duration.ofSeconds(30)))) {
      execute(db, SETUP);
      // The lock encloses the transaction, so it is released only after the commit.
      hf.lock(LOCK).waitAtMost(Duration.ofSeconds(30)).run(held -> change(db, held));
    }
  }

  /** After an exception the transaction is still open. Closing the connection rolls it back. */
  private static void change(Connection db, Held held) throws SQLException {
    // A former holder that is paused in its transaction would keep the row locked.
    execute(db, END_FORMER_HOLDERS, LOCK, held.floor());

    db.setAutoCommit(false);
    execute(db, LIMIT_PAUSES);
    execute(db, SHOW_TOKEN, LOCK, held.token());
    // Reading raises the fence, which shuts out every former holder.
    var body =
        execute(db, READ, held.floor(), held.token())
            .orElseThrow(() -> new SQLException("refused: a later holder has raised the fence"));
    execute(db, WRITE, body + "x", held.token());
    db.commit();
    System.out.println("wrote the row with token " + held.token());
  }

  /** Returns the first value of the statement's first row, if it has one. */
  private static Optional<String> execute(Connection db, String sql, Object... values)
      throws SQLException {
    try (var statement = db.prepareStatement(sql)) {
      for (int index = 0; index < values.length; index++) {
        statement.setObject(index + 1, values[index]);
      }
      if (!statement.execute()) {
        return Optional.empty();
      }
      try (var rows = statement.getResultSet()) {
        return rows.next() ? Optional.ofNullable(rows.getString(1)) : Optional.empty();
      }
    }
  }
}

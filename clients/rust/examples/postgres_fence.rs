//! Changes a row that refuses former holders. Needs `psql` and the PG* variables.

use holdfast_client::Client;
use tokio::process::Command;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const SETUP: &str = "SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
    INSERT INTO doc VALUES ('a', '', 0) ON CONFLICT DO NOTHING";

#[tokio::main]
async fn main() -> Result<()> {
    sql(SETUP).await?;
    let hf = Client::from_env().await?;
    let change = hf.lock("doc/a").run(async |held| {
        let (token, floor) = (held.token(), held.floor());
        let row = format!("WHERE id = 'a' AND fence <= {token} RETURNING length(body)");
        // Reading raises the fence, which shuts out every former holder.
        let length = sql(&format!("UPDATE doc SET fence = GREATEST(fence, {floor}) {row}")).await?;
        let body = "x".repeat(length.trim().parse::<usize>()? + 1);
        sql(&format!("UPDATE doc SET body = '{body}' {row}")).await?;
        println!("wrote the row with token {token}");
        Ok(())
    });
    change.await?
}

/// The rows of a statement. It fails without any.
async fn sql(statement: &str) -> Result<String> {
    let output =
        Command::new("psql").args(["-XAtqc", statement]).kill_on_drop(true).output().await?;
    match String::from_utf8(output.stdout)? {
        _ if !output.status.success() => Err(String::from_utf8(output.stderr)?.into()),
        rows if rows.is_empty() => Err("a later holder has written the row".into()),
        rows => Ok(rows),
    }
}

//! Changes a row in a transaction that refuses former holders. Needs `psql` and the PG* variables.
//!
//! `docs/guide/fencing.md` explains the statements, and the errors after which to repeat them.

use std::time::Duration;

use holdfast_client::Config;
use tokio::process::Command;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const LOCK: &str = "doc/a";
const SETUP: &str = "SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
    INSERT INTO doc SELECT 'a', '', 0 WHERE NOT EXISTS (SELECT FROM doc WHERE id = 'a')";

#[tokio::main]
async fn main() -> Result<()> {
    sql(&[SETUP]).await?;
    let hf = Config::from_env()?.ttl(Duration::from_secs(30)).build()?;
    let change = hf.lock(LOCK).run(async |held| {
        let (token, floor) = (held.token(), held.floor());
        // A former holder that is paused in its transaction would keep the row locked.
        let end_former_holders = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE datname = current_database()
            AND NULLIF(split_part(application_name, md5('{LOCK}') || ':', 2), '')::bigint < {floor}"
        );
        sql(&[&end_former_holders]).await?;

        let limit_pauses = "SET LOCAL idle_in_transaction_session_timeout = '30s'";
        let show_token =
            format!("SELECT set_config('application_name', md5('{LOCK}') || ':{token}', true)");
        let write = format!(
            "UPDATE doc SET fence = GREATEST(fence, {floor}), body = body || 'x'
            WHERE id = 'a' AND fence <= {token} RETURNING 'written'"
        );
        let rows = sql(&["BEGIN", limit_pauses, &show_token, &write, "COMMIT"]).await?;
        if !rows.contains("written") {
            return Err("refused: a later holder has raised the fence".into());
        }
        println!("wrote the row with token {token}");
        Ok(())
    });
    let changed = change.await;
    hf.close().await?;
    changed?
}

/// Runs the statements on one connection, and returns their rows.
async fn sql(statements: &[&str]) -> Result<String> {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1"]).kill_on_drop(true);
    for statement in statements {
        psql.args(["-c", statement]);
    }
    let output = psql.output().await?;
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr)?.into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

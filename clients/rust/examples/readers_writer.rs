//! Writes alone, and reads beside other readers.

use holdfast_client::{Client, Held};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    let hf = Client::from_env().await?;

    let writer = hf.lock("catalog").acquire().await?;
    let next = edition(&writer).await? + 1;
    writer.put("editions/catalog", next.to_string()).await?;
    println!("wrote edition {next} with token {}", writer.token());
    writer.downgrade().await?; // Readers may enter now, but no writer comes between.
    assert_eq!(edition(&writer).await?, next);
    drop(writer);

    let reader = hf.read("catalog").acquire().await?;
    println!("read edition {} with token {}", edition(&reader).await?, reader.token());
    Ok(())
}

async fn edition(held: &Held) -> Result<u64> {
    let value = held.get("editions/catalog").await?.unwrap_or(b"0".into());
    Ok(String::from_utf8(value)?.parse()?)
}

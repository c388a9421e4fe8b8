//! A test that starts a real member, takes the lock away, and causes an outage.

#[tokio::test]
async fn a_loss_and_an_outage() -> Result<(), Box<dyn std::error::Error>> {
    let member = holdfast_client::testing::Member::start_isolated()?;
    let hf = member.config().connect().await?;
    let held = hf.lock("export").acquire().await?;
    member.take_away("export")?;
    held.lost().await;
    member.interrupt()?;
    assert!(hf.get("key").await.is_err());
    member.resume()?;
    assert_eq!(hf.get("key").await?, None);
    Ok(())
}

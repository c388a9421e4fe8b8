//! Lock cycles per second of the Rust client, and of the etcd-client crate's Lock, at `ETCDCTL_ENDPOINTS`.
//!
//! Each task takes and releases a lock of its own, again and again.

use std::time::Duration;

use etcd_client::LockOptions;
use futures::future::try_join_all;
use tokio::time::Instant;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const DURATION: Duration = Duration::from_secs(3);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let hf = holdfast_client::Client::from_env().await?;
    let endpoint = hf.status().borrow().endpoint.clone().ok_or("the member is out of reach")?;
    let mut etcd = etcd_client::Client::connect([endpoint], None).await?;
    let lease = etcd.lease_grant(60, None).await?.id();
    for tasks in [1, 64] {
        let session = measure(tasks, async |name| Ok(hf.lock(name).run(async |_| ()).await?));
        println!("{tasks:2} tasks, holdfast-client: {:6.0} cycles/s", session.await?);
        let service = measure(tasks, async |name| {
            let mut locks = etcd.lock_client();
            let held = locks.lock(name, Some(LockOptions::new().with_lease(lease))).await?;
            locks.unlock(held.key()).await?;
            Ok(())
        });
        println!("{tasks:2} tasks, etcd-client:     {:6.0} cycles/s", service.await?);
    }
    etcd.lease_revoke(lease).await?;
    Ok(())
}

async fn measure(tasks: u32, cycle: impl AsyncFn(&str) -> Result<()>) -> Result<f64> {
    let began = Instant::now();
    let counts = (0..tasks).map(async |task| -> Result<u32> {
        let (name, mut count) = (format!("cycles-{task}"), 0);
        while began.elapsed() < DURATION {
            cycle(&name).await?;
            count += 1;
        }
        Ok(count)
    });
    let total: u32 = try_join_all(counts).await?.into_iter().sum();
    Ok(f64::from(total) / began.elapsed().as_secs_f64())
}

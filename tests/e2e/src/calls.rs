//! Short forms of the calls that many tests make. Each panics if its call fails.

use etcd_client::{Client, GetOptions};

use crate::check::{SOON, eventually};

/// Grants a lease and returns its id.
pub async fn grant_lease(client: &mut Client, ttl_seconds: i64) -> i64 {
    client.lease_grant(ttl_seconds, None).await.expect("a lease").id()
}

/// The keys under `prefix`, in key order.
pub async fn keys(client: &mut Client, prefix: &str) -> Vec<String> {
    let options = GetOptions::new().with_prefix().with_keys_only();
    let response = client.get(prefix, Some(options)).await.expect("a range");
    response.kvs().iter().map(|kv| kv.key_str().expect("text").to_owned()).collect()
}

/// Waits until exactly `length` keys are under `prefix`.
pub async fn wait_for_queue(client: &Client, prefix: &str, length: usize) {
    eventually(SOON, &format!("{length} keys under {prefix}"), || async {
        (keys(&mut client.clone(), prefix).await.len() == length).then_some(())
    })
    .await;
}

//! A member whose storage engine panics, and whose rewrite takes long.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_harness::wait::eventually_blocking;

use super::backlogs::{id, write};
use super::failover::{leader_of, seen};
use super::*;
use holdfast_sled_store::{Batch, Engine, Memory};

/// While it is set, an engine panics at a write, and a new one does not open.
#[derive(Default, Clone)]
struct Broken(Arc<AtomicBool>);

struct Breakable(Memory, Broken);

impl Engines for Broken {
    fn open(&self, _: &Path) -> io::Result<Box<dyn Engine>> {
        let is_repaired = || (!self.0.load(Ordering::Relaxed)).then_some(());
        eventually_blocking(2 * TEST_TIMEOUT, "the repair", is_repaired);
        Ok(Box::new(Breakable(Memory::new(), self.clone())))
    }
}

impl Engine for Breakable {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        assert!(!self.1.0.load(Ordering::Relaxed), "a deliberate defect");
        self.0.write_batch(batch)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.0.get(key)
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        self.0.scan(prefix, visit)
    }

    fn size_bytes(&self) -> u64 {
        0
    }
}

#[tokio::test]
async fn a_leader_that_rewrites_its_state_hands_over_and_serves() {
    let mut switches = Vec::new();
    let members = cluster_of(3, &[], async |setup| {
        let switch = Broken::default();
        setup.engines = Arc::new(switch.clone());
        switches.push(switch);
    })
    .await;
    let leader = leader_of(&members).await;
    let (broken, switch) = (&members[leader], &switches[leader].0);
    switch.store(true, Ordering::Relaxed);
    write(broken).await;
    seen("another leader", || broken.node().replica.leader().filter(|next| *next != id(broken)))
        .await;
    write(broken).await;

    switch.store(false, Ordering::Relaxed);
    within("the new state is durable", broken.node().flush_state()).await.unwrap();
    assert_eq!(broken.node().replica.meters().engine_defects.get(), 1);
}

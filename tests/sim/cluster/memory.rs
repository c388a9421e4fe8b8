//! History fills the memory of some members, so they compact it for all. No client compacts, and none may get a wrong answer
//! or a refusal. A simulated member takes [`BASE_BYTES`] and the size of its store.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use holdfast_messages::pb::etcdserverpb::HashKvRequest;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use rand::RngExt;
use rand::rngs::StdRng;
use turmoil::Sim;

use super::Run;
use crate::client::Client;
use crate::faults::TimedFault;
use crate::member::ClusterSetup;
use crate::workloads;

const BASE_BYTES: u64 = 64 << 20;
/// The history at which a member is short of memory. It is more than is written while a fault holds the witness back.
const HISTORY_BYTES: std::ops::Range<u64> = 3 << 20..4 << 20;
const FILL_LIMIT: Duration = Duration::from_secs(60);
const FILL_STEP: Duration = Duration::from_millis(500);
const FAULTS: usize = 2;

pub(super) fn vary(setup: &mut ClusterSetup, rng: &mut StdRng) {
    let limited = rng.random_range(1..=setup.members);
    // So small a process may use half of its memory, and is short at three quarters of that.
    let limit = |_| (BASE_BYTES + rng.random_range(HISTORY_BYTES)) * 8 / 3;
    setup.memory_bytes = (0..limited).map(limit).collect();
}

impl Run {
    pub(super) fn run_memory(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        let compacted = Rc::new(Cell::new(0));
        let shared = compacted.clone();
        self.spawn_client(sim, "compactions", |client| track_compactions(client, shared));
        self.fill_until_compaction(sim, &compacted)?;
        self.spawn_client(sim, "kv", workloads::kv);
        self.spawn_client(sim, "watcher", workloads::watchers);
        for n in 0..2 {
            self.spawn_client(sim, &format!("lock{n}"), workloads::locks);
        }
        for _ in 0..FAULTS {
            let injected = TimedFault::draw(&mut self.rng, &self.cluster);
            self.inject(sim, &injected)?;
            self.fill_until_compaction(sim, &compacted)?;
        }
        Ok(())
    }

    fn fill_until_compaction(
        &mut self,
        sim: &mut Sim<'_>,
        compacted: &Cell<i64>,
    ) -> Result<(), String> {
        let (before, began) = (compacted.get(), sim.elapsed());
        while compacted.get() == before {
            if sim.elapsed() > began + FILL_LIMIT {
                return Err(format!("no member has compacted within {FILL_LIMIT:?}"));
            }
            let (name, until) = (format!("bulk{}", self.clients), sim.elapsed() + FILL_STEP);
            self.spawn_client(sim, &name, move |client| workloads::bulk(client, until));
            self.advance(sim, FILL_STEP)?;
        }
        Ok(())
    }
}

async fn track_compactions(mut client: Client, compacted: Rc<Cell<i64>>) {
    while !client.is_stopping() {
        client.switch_to_any();
        let mut maintenance = MaintenanceClient::new(client.channel());
        let hash = maintenance.hash_kv(HashKvRequest { revision: 0 });
        if let Ok(Ok(hash)) = tokio::time::timeout(FILL_STEP, hash).await {
            compacted.set(compacted.get().max(hash.into_inner().compact_revision));
        }
        tokio::time::sleep(FILL_STEP).await;
    }
}

//! Replaces the stored state: by one from another member, or after a defect of the engine by the one in memory.

use std::io;

use super::{Applier, Observed, RAFT_STATE_KEY, encode_state, position};
use crate::snapshot::{RaftState, SnapshotData, stage};
use crate::types::SnapshotMeta;
use holdfast_base::blocking::blocking;
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::vfs::DiskActivity;
use holdfast_sled_store::Batch;
use holdfast_state_machine::Machine;

impl Applier {
    /// If the engine has a defect, has the state writer store the whole state in new files. Entries are applied meanwhile.
    pub async fn rewrite_state(&mut self) -> io::Result<()> {
        self.close_batch().await?;
        if !self.writer.has_defect() {
            return Ok(());
        }
        let image = locked(&self.machine).own_image();
        let (home, batch) = (self.home.clone(), state_batch(&self.state)?);
        self.writer.rewrite(self.state.applied.map_or(0, |applied| applied.index), move |work| {
            let mut staged = stage(image, &home, work)?;
            staged.engine().apply(batch)?;
            staged.engine().flush()?;
            let engine = home.activate(staged)?;
            home.sweep()?;
            tracing::info!("wrote a new state from memory");
            Ok(engine)
        })
    }

    pub(super) async fn install(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        if mutant::is("batch-outlives-state") {
            self.stays_open = false;
        }
        self.close_batch().await?;
        // A rewrite that is under way must not become the current state after this one.
        self.writer.drain().await?;
        let meters = self.timing.meters.clone();
        let _installing = meters.installing.enter();
        let state =
            RaftState { applied: meta.last_log_id, membership: meta.last_membership.clone() };
        let home = self.home.clone();
        let batch = state_batch(&state)?;
        let simulated = home.is_simulated();
        let fits_in_memory =
            self.memory_limit.as_ref().map(|memory_limit| memory_limit.fits_in_memory.clone());
        let loaded = blocking(simulated, move || {
            let mut staged = match snapshot {
                SnapshotData::StagedState(staged) => staged.into_inner(),
                SnapshotData::Image(image, _) => stage(*image, &home, &DiskActivity::default())?,
                SnapshotData::Durable => {
                    return Err(io::Error::other("a member cannot install its own state"));
                }
            };
            staged.engine().apply(batch)?;
            if mutant::is("snapshot-unsynced") && fits_in_memory.is_none() {
                let machine = Machine::load(staged.engine()).map_err(io::Error::other)?;
                return Ok(Some((home.activate(staged)?, machine)));
            }
            staged.engine().flush()?;
            if fits_in_memory.is_some_and(|fits_in_memory| !fits_in_memory(staged.data_bytes)) {
                drop(home.activate(staged)?);
                return Ok(None);
            }
            let machine = staged.read_back(Machine::load)?;
            Ok(Some((home.activate(staged)?, machine)))
        })
        .await?;
        let Some((engine, machine)) = loaded else {
            // Stop here, because openraft would continue with a state that this process does not have.
            if let Some(memory_limit) = &self.memory_limit {
                memory_limit.restart.send_replace(true);
            }
            return std::future::pending().await;
        };
        let index = state.applied.map_or(0, |applied| applied.index);
        let old = self.writer.replace(engine, index).await?;
        let home = self.home.clone();
        blocking(simulated, move || {
            drop(old);
            home.sweep()
        })
        .await?;

        self.state = state;
        self.freed_at_bytes = machine.turnover().added_bytes;
        let former = {
            let mut shared = locked(&self.machine);
            let former = shared.exchange(machine);
            if let Some(applied) = self.state.applied {
                let membership = self.state.membership.clone();
                let position = position(applied);
                (self.observer)(&shared, Observed::Installed { position, membership });
            }
            former
        };
        blocking(simulated, move || {
            drop(former);
            Ok(())
        })
        .await
    }
}

fn state_batch(state: &RaftState) -> io::Result<Batch> {
    let mut batch = Batch::default();
    batch.put(RAFT_STATE_KEY, encode_state(state)?);
    Ok(batch)
}

//! Dispatches to the selected benchmark.

use std::sync::Arc;

use super::channels::Channels;
use super::cpu::CpuMeter;
use super::load::{Client, Measurement, closed_loop};
use super::{
    BenchError, Case, Options, catch_up, elections, keep_alive, kv, leases, queues, sessions, watch,
};

/// What a benchmark runs with.
pub struct Bench {
    pub options: Options,
    pub channels: Channels,
    pub meter: CpuMeter,
}

/// Runs the benchmark that the options select.
///
/// # Errors
///
/// Errors before the measurement. Errors of measured operations are part of the result.
pub async fn run(bench: &Bench) -> Result<Measurement, BenchError> {
    use Case::{Count, Page, Put, Range, RangeSerializable, Txn, Txn10};
    match bench.options.case {
        Put | Range | RangeSerializable | Page | Count | Txn | Txn10 => kv::run(bench).await,
        Case::Lock | Case::Campaign => queues::run(bench).await,
        Case::Proclaim => elections::proclaim(bench).await,
        Case::Observe => elections::observe(bench).await,
        Case::Watch => watch::one_key(bench).await,
        Case::WatchPrefix => watch::prefix(bench).await,
        Case::CatchUp => catch_up::run(bench).await,
        Case::KeepAlive => keep_alive::run(bench).await,
        Case::LeaseCycle => leases::run(bench).await,
        Case::SessionLock => sessions::lock(bench).await,
    }
}

impl Bench {
    /// Runs `clients` in a closed loop.
    pub async fn drive(
        &self,
        clients: impl IntoIterator<Item = impl Client>,
    ) -> Result<Measurement, BenchError> {
        let plan = self.options.plan();
        closed_loop(Vec::from_iter(clients), &plan, Arc::new(plan.window()), &self.meter).await
    }

    /// The numbers of the clients.
    pub fn clients(&self) -> std::ops::Range<usize> {
        0..self.options.clients as usize
    }
}

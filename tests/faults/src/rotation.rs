//! Divides all cells into turns of fourteen, so that running every turn covers everything. Each turn
//! has all workloads, fourteen faults, clusters of three and five members, plain clusters, and
//! clusters with members of a release.
//!
//! The last cell of a turn has one of the long faults against leases. Few calls succeed during those, so
//! they are paired only with the workloads that depend on leases.

use std::collections::HashSet;

use clap::ValueEnum;
use holdfast_harness::RELEASES;

use crate::cell::{Cell, Fault, Workload};
use crate::{disks, nemesis, packet_delay};

/// Cells of one turn, without the last one.
const CELLS_PER_TURN: usize = 13;
/// One cell in this many has five members; which ones changes with each cycle.
const FIVE_MEMBERS_EVERY: usize = 4;
/// Likewise, one cell in this many has a mixed-version cluster.
const MIXED_EVERY: usize = 3;
/// Likewise, one cell in this many has neither TLS nor logins, as a cluster that is started with etcd's flags.
const PLAIN_EVERY: usize = 5;

/// The cells of turn `number`. Any number is valid.
pub fn turn(number: usize) -> Vec<Cell> {
    let faults = faults().into_iter().filter(is_supported);
    let (long, faults): (Vec<Fault>, Vec<Fault>) =
        faults.partition(|fault| Fault::AGAINST_LEASES.contains(fault));
    (number * CELLS_PER_TURN..(number + 1) * CELLS_PER_TURN)
        .map(|index| cell(&faults, index))
        .chain([long_cell(&long, number)])
        .collect()
}

/// The cells of as many turns as it takes to pair every workload with every fault, each once.
pub fn all() -> Vec<Cell> {
    let faults = faults().len() - Fault::AGAINST_LEASES.len();
    let turns = (faults * workloads().len()).div_ceil(CELLS_PER_TURN);
    let mut seen = HashSet::new();
    (0..turns).flat_map(turn).filter(|cell| seen.insert(cell.to_string())).collect()
}

/// Prints a line for each fault that the rotation lacks on this machine.
pub fn print_unsupported() {
    for fault in
        Fault::value_variants().iter().filter(|it| **it != Fault::None && !is_supported(it))
    {
        println!("left out: the fault {fault:?}, which this machine cannot cause");
    }
}

/// All but `company`, which draws its own faults.
fn workloads() -> Vec<Workload> {
    Workload::value_variants().iter().copied().filter(|it| *it != Workload::Company).collect()
}

fn faults() -> Vec<Fault> {
    Fault::value_variants().iter().copied().filter(|it| !Fault::OF_COMPANY.contains(it)).collect()
}

fn long_cell(faults: &[Fault], turn: usize) -> Cell {
    let variants =
        [(Workload::Lease, false), (Workload::Lock, false), (Workload::Lease, has_released())];
    let (workload, mixed) = variants[turn / faults.len() % variants.len()];
    Cell { workload, fault: faults[turn % faults.len()], members: None, mixed, plain: false }
}

/// Whether this machine and the available binaries support `fault`.
pub fn is_supported(fault: &Fault) -> bool {
    match fault {
        Fault::None => false,
        Fault::ClockJump => nemesis::clocks_can_jump(),
        Fault::SlowDisk => disks::can_throttle(),
        Fault::SlowNet | Fault::Narrow | Fault::Distant | Fault::Lag => {
            packet_delay::is_supported()
        }
        Fault::Upgrade => has_released(),
        _ => true,
    }
}

fn has_released() -> bool {
    std::env::var_os(RELEASES).is_some()
}

fn cell(faults: &[Fault], index: usize) -> Cell {
    let workloads = workloads();
    let cycle = index / (workloads.len() * faults.len());
    let (row, column) = (index / workloads.len() % faults.len(), index % workloads.len());
    // Within a row, each workload gets a different fault. The next row advances each by one.
    let fault = faults[(row + column * faults.len() / workloads.len()) % faults.len()];
    let five = (row + column + cycle).is_multiple_of(FIVE_MEMBERS_EVERY);
    let mixed = (row + column + cycle) % MIXED_EVERY == 1 && has_released();
    let plain = (index + cycle) % PLAIN_EVERY == 2;
    Cell { workload: workloads[column], fault, members: five.then_some(5), mixed, plain }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_one_cycle_every_workload_is_under_every_fault_once() {
        for count in [14, 15, 16, 17, 18, 19] {
            let faults = &faults()[..count];
            let all = 0..count * workloads().len();
            let pairs = all.map(|index| cell(faults, index));
            let pairs = pairs.map(|c| Cell { members: None, mixed: false, plain: false, ..c });
            let pairs: HashSet<String> = pairs.map(|cell| cell.to_string()).collect();
            assert_eq!(pairs.len(), count * workloads().len());
        }
    }

    #[test]
    fn all_turns_together_have_locks_under_every_supported_fault() {
        let cells = all();
        for fault in faults().into_iter().filter(is_supported) {
            assert!(
                cells.iter().any(|it| (it.workload, it.fault) == (Workload::Lock, fault)),
                "{fault:?}"
            );
        }
    }

    #[test]
    fn each_long_fault_meets_leases_and_locks() {
        let cells = (0..15).map(|turn| long_cell(&Fault::AGAINST_LEASES, turn));
        let pairs: HashSet<_> = cells.map(Cell::names).collect();
        assert_eq!(pairs.len(), 2 * Fault::AGAINST_LEASES.len());
    }

    #[test]
    fn a_turn_has_some_plain_cells_and_its_names_can_be_read_back() {
        for cells in (0..40).map(turn) {
            assert!((2..=5).contains(&cells.iter().filter(|cell| cell.plain).count()), "{cells:?}");
            assert!(cells.iter().all(|cell| cell.to_string().parse() == Ok(*cell)), "{cells:?}");
        }
    }

    #[test]
    fn a_turn_has_all_workloads_and_both_sizes() {
        for number in 0..40 {
            let cells = turn(number);
            for workload in workloads() {
                assert!(cells.iter().any(|c| c.workload == workload), "{number}: {cells:?}");
            }
            for members in [None, Some(5)] {
                assert!(cells.iter().any(|c| c.members == members), "{number}: {cells:?}");
            }
        }
    }
}

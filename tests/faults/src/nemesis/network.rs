//! Faults of the network between members. Clients reach all of them all the time.

use rand::RngExt;

use super::{ActiveFault, Nemesis, Undo};
use crate::cell::Fault;
use crate::net::{Link, between, ring};
use crate::packet_delay::{MIN_DELAY, Shape};

const LOSS_PERCENT: u32 = 20;

impl Nemesis<'_> {
    pub(super) fn disconnect(
        &mut self,
        fault: Fault,
        leader: usize,
    ) -> Result<ActiveFault, String> {
        let size = self.members.size();
        let all_members: Vec<usize> = (0..size).collect();
        let (targets, links, description): (Vec<usize>, Vec<Link>, String) = match fault {
            Fault::PartitionLeader => {
                let links = between(&[leader], &self.others(&[leader]));
                (vec![leader], links, format!("leader {leader} is isolated"))
            }
            Fault::PartitionMinority => {
                let mut targets = vec![self.random_follower(leader)];
                while targets.len() < self.minority() {
                    let excluded: Vec<usize> = [&targets[..], &[leader]].concat();
                    targets.push(self.others(&excluded)[0]);
                }
                let links = between(&targets, &self.others(&targets));
                let description = format!("{targets:?} are partitioned from leader {leader}");
                (targets, links, description)
            }
            Fault::PartitionOneWay => {
                let inbound = self.random.random_bool(0.5);
                let to = |other: usize| if inbound { (other, leader) } else { (leader, other) };
                let links = self.others(&[leader]).into_iter().map(to).collect();
                let what = if inbound { "receives no packets" } else { "cannot send packets" };
                (vec![leader], links, format!("leader {leader} {what}"))
            }
            Fault::PartitionRing => {
                // Followers do not talk to each other, so the fault has no effect if the leader
                // keeps all its links.
                let keep = self.random_follower(leader);
                let description = format!("{keep} keeps its links, leader {leader} does not");
                (all_members.clone(), ring(size, keep), description)
            }
            Fault::Lossy => {
                self.net.drop_randomly(LOSS_PERCENT)?;
                let description = format!("{LOSS_PERCENT} % of all packets are lost");
                let undo = Undo::Connect;
                return Ok(ActiveFault::new(all_members, description, Vec::new(), undo));
            }
            other => unreachable!("{other:?} is not a network fault"),
        };
        self.net.cut(&links)?;
        // In a ring the leader has a majority, but not every member reaches the leader.
        let (healthy, required) = match fault {
            Fault::PartitionRing => (all_members, size / 2 + 1),
            _ => (self.others(&targets), size - targets.len()),
        };
        Ok(ActiveFault {
            required,
            ..ActiveFault::new(targets, description, healthy, Undo::Connect)
        })
    }

    /// Delays packets. No link is cut, so all members must keep serving.
    pub(super) fn slow_net(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let all_members = self.others(&[]);
        let (targets, whose) = match self.random.random_range(0..3) {
            0 => (all_members.clone(), "all members'".to_owned()),
            1 => {
                let target = self.random_follower(leader);
                (vec![target], format!("follower {target}'s"))
            }
            _ => (vec![leader], format!("leader {leader}'s")),
        };
        let mut links = between(&targets, &self.others(&[]));
        links.retain(|(from, to)| from != to);
        links.sort_unstable();
        links.dedup();
        self.net.delay(&links, Shape::Erratic { seed: self.random.random() })?;
        let description = format!("{whose} packets are delayed, leader {leader}");
        let (from, to) = links[0];
        Ok(ActiveFault::new(targets, description, all_members, Undo::RemoveDelay(from, to)))
    }

    pub(super) fn confirm_delayed(&self, from: usize, to: usize) -> Result<String, String> {
        let took = self.net.round_trip(from, to)?;
        let text = format!("{took:.1?} from {from} to {to} and back; {}", self.net.delay_counts());
        if took >= 2 * MIN_DELAY { Ok(text) } else { Err(text) }
    }

    pub(super) fn confirm_disconnected(&self) -> Result<String, String> {
        match self.net.dropped()? {
            0 => Err("no packet was dropped".to_owned()),
            packets => Ok(format!("{packets} packets dropped")),
        }
    }
}

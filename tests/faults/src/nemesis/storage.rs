//! Storage faults: slow, low and full disks, corrupted files, and a follower so far behind that it
//! needs a snapshot.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_e2e::addresses::connect;
use holdfast_e2e::shell::run;
use holdfast_e2e::wire::WireClient;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::{ActiveFault, Nemesis, RECOVERY_TIMEOUT, Undo};
use crate::record::EventKind;

/// The write limit of a slow disk.
const WRITES_PER_SECOND: u32 = 20;
/// The minimum duration of a sync on a throttled disk; a normal sync takes a few milliseconds.
const SLOW_SYNC: Duration = Duration::from_millis(40);

/// A member's disk is low with this much free space, and full with less.
const LOW_BYTES: Range<u64> = 128 << 20..256 << 20;
const LEFT_BYTES: u64 = 200 << 20;

/// How long a member with damaged files may take either to exit or to serve.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(8);

/// How far the follower falls behind: more than the 5,000 entries that members keep after a
/// snapshot.
const ENTRIES_BEHIND: u64 = 8000;
const FILLERS: usize = 4;
/// The time for a follower to take the snapshots that are due and purge its log.
const PURGE_DELAY: Duration = Duration::from_millis(2500);

impl Nemesis<'_> {
    pub(super) fn slow_disk(&mut self, leader: usize) -> Result<ActiveFault, String> {
        if !crate::disks::can_throttle() {
            return Err("there is no blkio controller of cgroup v1".to_owned());
        }
        let target = self.leader_or_follower(leader);
        self.disks[target].throttle(WRITES_PER_SECOND)?;
        let description =
            format!("{WRITES_PER_SECOND} writes a second for {target}, leader {leader}");
        // With a slow leader everything may be slow.
        let healthy = if target == leader { vec![] } else { self.others(&[target]) };
        Ok(ActiveFault::new(vec![target], description, healthy, Undo::Unthrottle(target)))
    }

    pub(super) fn confirm_slow(&self, member: usize) -> Result<String, String> {
        let took = self.disks[member].sync_time()?;
        let text = format!("a sync takes {took:.1?}");
        if took >= SLOW_SYNC { Ok(text) } else { Err(text) }
    }

    pub(super) fn lower_disk(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.leader_or_follower(leader);
        self.disks[target].fill_except(LEFT_BYTES)?;
        let description = format!("little space for {target}, leader {leader}");
        // Such a member continues to serve.
        Ok(ActiveFault::new(vec![target], description, self.others(&[]), Undo::FreeSpace(target)))
    }

    pub(super) fn confirm_low(&self, member: usize) -> Result<String, String> {
        let free_bytes = self.disks[member].free_bytes()?;
        let text = format!("{} MiB are free", free_bytes >> 20);
        if LOW_BYTES.contains(&free_bytes) { Ok(text) } else { Err(text) }
    }

    pub(super) fn fill_disk(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.leader_or_follower(leader);
        let evidence = self.disks[target].fill()?;
        let description = format!("no space for {target}, leader {leader}; {evidence}");
        // The member may continue while its files have space. The others must serve in any case.
        let healthy = self.others(&[target]);
        Ok(ActiveFault::new(vec![target], description, healthy, Undo::FreeSpace(target)))
    }

    pub(super) fn confirm_full(&mut self, member: usize) -> Result<String, String> {
        let evidence = self.disks[member].fill()?;
        let ended = self.members.exit_status(member);
        Ok(format!("{evidence}; the member {}", ended.unwrap_or_else(|| "runs".to_owned())))
    }

    pub(super) fn free_disk(&mut self, member: usize) -> Result<String, String> {
        self.disks[member].free()?;
        if self.members.exit_status(member).is_some() {
            self.members.start(member)?;
            return Ok(format!("space for {member}, which was started again"));
        }
        Ok(format!("space for {member}"))
    }

    /// Stops a follower, flips bits in its files or cuts them short, and starts it again.
    pub(super) async fn corrupt(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.random_follower(leader);
        self.members.kill(target);
        let data = self.members.data(target).to_owned();
        let saved = data.with_extension("saved");
        let (from, to) = (data.to_string_lossy(), saved.to_string_lossy());
        run("rm", &["-rf", &to])?;
        run("cp", &["-a", "--sparse=always", &from, &to])?;
        let mut files = Vec::new();
        find_files(&data, &mut files).map_err(|e| e.to_string())?;
        files.shuffle(&mut self.random);
        let (wanted, mut description, mut damaged) =
            (self.random.random_range(1..4), vec![], vec![]);
        for path in files {
            if damaged.len() < wanted
                && let Some(done) = self.damage(&path)?
            {
                description.push(done);
                damaged.push(path.to_string_lossy().into_owned());
            }
        }
        if damaged.is_empty() {
            return Err(format!("member {target} has nothing that could be damaged"));
        }
        self.members.start(target)?;
        let deadline = tokio::time::Instant::now() + REFUSAL_TIMEOUT;
        while self.members.exit_status(target).is_none() && tokio::time::Instant::now() < deadline {
            if self.members.serves(target).await {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let healthy = self.others(&[target]);
        let description = format!("member {target}: {}", description.join(", "));
        Ok(ActiveFault::new(
            vec![target],
            description,
            healthy,
            Undo::Restore(target, damaged, saved),
        ))
    }

    /// Flips some bits of a file, or truncates it, before its trailing zeros. `None` if it has only
    /// zeros.
    fn damage(&mut self, path: &Path) -> Result<Option<String>, String> {
        let io = |e: std::io::Error| format!("{}: {e}", path.display());
        let mut bytes = fs::read(path).map_err(io)?;
        let written = bytes.iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
        if written == 0 {
            return Ok(None);
        }
        if self.random.random_bool(0.3) {
            let length = self.random.random_range(0..written);
            bytes.truncate(length);
            fs::write(path, bytes).map_err(io)?;
            return Ok(Some(format!("{} cut to {length} of {written}", path.display())));
        }
        let at: Vec<usize> = (0..4).map(|_| self.random.random_range(0..written)).collect();
        for at in &at {
            bytes[*at] ^= 1 << self.random.random_range(0..8);
        }
        fs::write(path, bytes).map_err(io)?;
        Ok(Some(format!("bits of {} at {at:?} of {written}", path.display())))
    }

    /// The files were damaged before the member started. Detection is judged over the whole run,
    /// because a single corruption may hit unused bytes.
    pub(super) fn confirm_corrupted(&mut self, member: usize, files: &[String]) -> String {
        let refused = self.members.exit_status(member).is_some();
        let released = self.members.program(member) != Path::new(&self.setup.binary);
        self.log.record(EventKind::Damaged { files: files.to_vec(), refused, released });
        if !refused {
            return "the process runs".to_owned();
        }
        let output = self.members.log(member);
        let last = output.lines().rev().find(|l| !l.trim().is_empty());
        format!("it refused: {}", last.unwrap_or_default())
    }

    pub(super) fn restore(&mut self, member: usize, saved: &Path) -> Result<String, String> {
        let data = self.members.data(member).to_owned();
        let refused = self.members.exit_status(member).is_some();
        let (from, to) = (saved.to_string_lossy(), data.to_string_lossy());
        if refused {
            // Delete only the contents, because the directory may be a mount point.
            run("find", &[&to, "-mindepth", "1", "-delete"])?;
            run("cp", &["-a", &format!("{from}/."), &to])?;
            self.members.start(member)?;
        }
        run("rm", &["-rf", &from])?;
        Ok(match refused {
            true => format!("member {member} was restored from the copy"),
            false => format!("member {member} kept running on the damaged files"),
        })
    }

    /// Stops a follower, advances the others until they have purged the entries it lacks, and
    /// compacts the history that the witnesses have seen.
    pub(super) async fn force_snapshot(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.random_follower(leader);
        let before = self.state_name(target)?;
        // Compact only revisions that all witnesses have received. The target's witness receives no
        // more after the kill.
        let revision = self.witnesses.map_or(0, |w| w.seen_by_all());
        self.members.kill(target);
        let mut fillers = tokio::task::JoinSet::new();
        for _ in 0..FILLERS {
            let wire = WireClient::lazy(self.members.address(leader));
            let mut client = connect(self.members.address(leader)).await;
            fillers.spawn(async move {
                // Commands that arrive together share an entry, so track the log index instead of
                // counting calls.
                let goal = last_index(&mut client).await? + ENTRIES_BEHIND;
                while last_index(&mut client).await? < goal {
                    // Adds a log entry but no revision, because the key does not exist.
                    wire.delete("nobody has this key", "").await.map_err(|e| e.to_string())?;
                }
                Ok::<(), String>(())
            });
        }
        for filled in fillers.join_all().await {
            filled.map_err(|e| format!("the log could not be made longer: {e}"))?;
        }
        let mut description = format!("{ENTRIES_BEHIND} entries without member {target}");
        if revision > 1 {
            let compacted = WireClient::lazy(self.members.address(leader)).compact(revision).await;
            compacted.map_err(|e| format!("compaction: {e}"))?;
            description += &format!(", compacted to {revision}");
        }
        // The start of a member's log cannot be observed from outside.
        tokio::time::sleep(PURGE_DELAY).await;
        // The leader may retain the entries that it still tries to send to the target. A former
        // follower has retained none.
        let stopped = self.members.stop(leader).await;
        // etcd ends by raising the signal again.
        if !self.setup.is_etcd() {
            stopped?;
        }
        self.members.start(leader)?;
        let healthy = self.others(&[target]);
        let undo = Undo::Snapshot(target, before);
        Ok(ActiveFault::new(vec![target], description, healthy, undo))
    }

    /// The name of the member's current state. Installing a snapshot changes it.
    fn state_name(&self, member: usize) -> Result<String, String> {
        if self.setup.is_etcd() {
            let count = self.members.log(member).matches("applied snapshot").count();
            return Ok(count.to_string());
        }
        let mut files = Vec::new();
        find_files(self.members.data(member), &mut files).map_err(|e| e.to_string())?;
        let current = files.iter().find(|f| f.file_name().is_some_and(|n| n == "CURRENT"));
        let current = current.ok_or("it has no state")?;
        fs::read_to_string(current).map_err(|e| e.to_string())
    }

    pub(super) fn confirm_snapshot(&self, member: usize, before: &str) {
        self.record_confirmation(match self.state_name(member) {
            Ok(now) if now != before => {
                Ok(format!("member {member} went from {} to {}", before.trim(), now.trim()))
            }
            Ok(_) => Err(format!("member {member} was sent no snapshot")),
            Err(reason) => Err(reason),
        });
    }
}

async fn last_index(client: &mut etcd_client::Client) -> Result<u64, String> {
    let status =
        tokio::time::timeout(RECOVERY_TIMEOUT, client.status()).await.map_err(|e| e.to_string())?;
    Ok(status.map_err(|e| e.to_string())?.raft_index())
}

fn find_files(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() && entry.file_name() != "lost+found" {
            find_files(&entry.path(), files)?;
        } else if kind.is_file() && entry.metadata()?.len() > 0 {
            files.push(entry.path());
        }
    }
    files.sort_unstable();
    Ok(())
}

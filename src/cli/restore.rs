//! `restore` and `import`: create a member of a new cluster from a file.
//!
//! It takes all flags and environment variables of the server, so a member is restored and started with the same ones.

use std::error::Error;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fmt, fs, io};

use clap::Args;
use holdfast_common::secrets::hide;

use super::progress::Progress;
use holdfast_backup::new_cluster::{
    DEFAULT_BUMP_REVISION, FirstRevision, NewMember, RestoredMember,
};
use holdfast_backup::restore::{self as from_file, Restored};
use holdfast_backup::scratch::ScratchDir;
use holdfast_backup::{empty, force_new_cluster};
use holdfast_base::types::text::printable;
use holdfast_base::vfs::private;
use holdfast_server::config::{Config, Discovery, MemberArgs, RESOLUTION_WAIT, ServerArgs};
use holdfast_server::process;
use holdfast_state_machine::{ClusterVersion, RestoreRebase};

/// For settings that have a password of their own, as those of `init` do.
const LOGIN_ADVICE: &str = "\
holdfast: if the backup was saved with logins on, its passwords apply, and not root's password of these settings. If \
admin.env has another one, start the cluster, run `holdfast init --update --save-password --user root --out FOLDER`, \
and enter root's password from the time of the backup
holdfast: if these settings are from a new `holdfast init`, all clients need its ca.crt";

/// Also for a file without records, because a job can have had its first run since.
const JOBS_ADVICE: &str = "\
jobs that have succeeded since the file was saved would run again: stop their schedulers and waiting callers before \
you start this member. Then read `holdfast runs`, and mark each finished id with \
`holdfast lock NAME --once ID --attempts unlimited -- true`";

const DIGITS_ADVICE: &str = "\
at the first start, the revision jumps to a number with 16 digits, so that no fencing token repeats. Clients in Lua, \
such as APISIX, keep only 14 and would miss changes: for those, restore with --bump-revision to:REVISION";

/// The value of `--bump-revision`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bump {
    By(i64),
    To(i64),
}

impl Bump {
    fn parse(text: &str) -> Result<Bump, &'static str> {
        let number = |digits: &str| {
            let number = digits.parse().ok().filter(|number| *number >= 0);
            number
                .ok_or("it must be COUNT or to:REVISION, with a whole number that is not negative")
        };
        match text.strip_prefix("to:") {
            Some(revision) => number(revision).map(Bump::To),
            None => number(text).map(Bump::By),
        }
    }
}

impl fmt::Display for Bump {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bump::By(count) => write!(f, "{count}"),
            Bump::To(revision) => write!(f, "to:{revision}"),
        }
    }
}

/// The command line of `restore`.
#[derive(Debug, Clone, Args)]
#[command(
    mut_args = |flag| flag.help_heading(None),
    after_help = "Run it for every member of the new cluster, with the same file, options and --initial-cluster.\n\
                  Stop the old cluster, and wait for the longest TTL of its clients, before you start the new one.\n\
                  It accepts all flags and variables of `holdfast server`, so give it those of the member.\n\n\
                  Exit codes: 0 done, 1 refused, 2 wrong usage."
)]
pub struct Options {
    /// A snapshot of Holdfast or etcd, or the db of an etcd member that has stopped. It may be compressed with
    /// gzip or zstd, and - is standard input
    #[arg(required_unless_present = "empty")]
    file: Option<PathBuf>,

    // Before the other flags, which it would hide from the help.
    #[command(flatten)]
    member: MemberArgs,

    /// Read no file, and begin without data, but above the fencing tokens of every earlier cluster of Holdfast or etcd
    #[arg(long, conflicts_with_all = ["file", "keep_revisions", "mark_compacted"])]
    empty: bool,

    /// How many revisions to skip at least; must exceed the number written since the file was saved. With to:REVISION,
    /// continue exactly there instead of at 16 digits; that must exceed every token that was ever given out
    #[arg(long, value_name = "COUNT", default_value_t = Bump::By(DEFAULT_BUMP_REVISION), value_parser = Bump::parse)]
    bump_revision: Bump,

    /// Answer watches from before the first revision with "compacted"; =false keeps the history of the file readable
    #[arg(
        long,
        action = clap::ArgAction::Set,
        default_value_t = true,
        default_missing_value = "true",
        num_args = 0..=1,
        require_equals = true,
    )]
    mark_compacted: bool,

    /// Continue at the revision of the file, with its history, so that watches continue too. Only for a move, where
    /// nothing was written to the old cluster after the file was made
    #[arg(long, conflicts_with_all = ["bump_revision", "mark_compacted", "forget_leases"])]
    keep_revisions: bool,

    /// Omit leases and their keys, which frees all locks. Otherwise a lock that was released since
    /// the snapshot returns to its old holder for as long as that client keeps its lease alive. This also drops
    /// and reports the records of `lock --once` that have a retention
    #[arg(long)]
    forget_leases: bool,

    /// Accept the file even if the hash at its end does not match or is missing
    #[arg(long)]
    skip_hash_check: bool,
}

impl Options {
    /// The member, and its settings.
    fn new_member(&self) -> Result<(NewMember, Config), Box<dyn Error>> {
        let mut config = ServerArgs::from(self.member.clone()).check()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let found = runtime.block_on(find_members(&mut config));
        // Dropping it would wait for name look-ups, which can hang.
        runtime.shutdown_background();
        found?;
        let settings = process::settings(&config);
        let member = NewMember {
            data_dir: settings.data_dir,
            identity: settings.identity,
            members: settings.initial_members,
        };
        Ok((member, config))
    }

    fn rebase(&self) -> RestoreRebase {
        let &Options { bump_revision, mark_compacted, keep_revisions, forget_leases, .. } = self;
        let bump_revision = match bump_revision {
            Bump::By(count) if !keep_revisions => count,
            _ => 0,
        };
        RestoreRebase {
            bump_revision,
            mark_compacted: mark_compacted && !keep_revisions,
            forget_leases,
        }
    }

    fn first_revision(&self) -> FirstRevision {
        match self.bump_revision {
            Bump::By(_) => FirstRevision::Bumped,
            Bump::To(revision) => FirstRevision::At(revision),
        }
    }

    /// The file to read, and for `--empty` the directory that has it.
    fn source(&self) -> io::Result<(PathBuf, Option<ScratchDir>)> {
        if let Some(file) = &self.file {
            return Ok((file.clone(), None));
        }
        let scratch = ScratchDir::temporary()?;
        empty::write(&scratch.draft())?;
        Ok((scratch.draft(), Some(scratch)))
    }
}

/// Completes the list of members in `config`. Without it, each member would be restored as a cluster of its own.
async fn find_members(config: &mut Config) -> Result<(), Box<dyn Error>> {
    if config.unmatched_cluster.is_some() {
        config.match_own_urls(RESOLUTION_WAIT).await;
    }
    if let Some(bootstrap_error) = config.bootstrap_error.take() {
        return Err(bootstrap_error.into());
    }
    if let Some(Discovery::Registry(_)) = &config.discovery {
        eprintln!(
            "holdfast: waiting until all members are listed under --discovery-token: restore them at the same time"
        );
    }
    process::discover_members(config).await?;
    Ok(())
}

/// Returns exit code 1 if the restore fails, 2 for wrong flags.
pub fn restore(options: Options) -> ExitCode {
    let (member, config) = match options.new_member() {
        Ok(found) => found,
        Err(error) => return exit_with_error(error, ExitCode::from(2)),
    };
    private::restrict_umask();
    let owner = fs::metadata(&member.data_dir)
        .ok()
        .filter(|it| it.uid() != 0 && rustix::process::geteuid().is_root());
    let (file, _scratch) = match options.source() {
        Ok(source) => source,
        Err(error) => return exit_with_error(error, ExitCode::FAILURE),
    };
    let total = fs::metadata(&file).map_or(0, |metadata| metadata.len());
    let mut progress = Progress::new("restoring", total);
    let (check_hash, rebase) = (!options.skip_hash_check, options.rebase());
    let first = options.first_revision();
    let restored =
        from_file::restore_with_report(&file, check_hash, rebase, first, &member, &mut |bytes| {
            progress.show(bytes);
        });
    drop(progress);
    match restored {
        Ok((restored, dropped_runs)) => {
            if config.force_new_cluster
                && member.members.len() > 1
                && let Err(error) = force_new_cluster::disarm(&member.data_dir)
            {
                return exit_with_error(error, ExitCode::FAILURE);
            }
            if let Err(error) = owner.map_or(Ok(()), |owner| give_to(&owner, &member.data_dir)) {
                return exit_with_error(
                    format_args!(
                        "cannot give the restored files to the directory's owner: {error}"
                    ),
                    ExitCode::FAILURE,
                );
            }
            report(&restored, &member);
            // A move loses no record.
            if !options.keep_revisions {
                println!("{JOBS_ADVICE}");
            }
            report_revisions(&restored, rebase, first);
            print_warnings(&restored, rebase, first);
            for warning in &config.warnings {
                eprintln!("holdfast: {}", printable(&hide(warning)));
            }
            if config.root_password_hash.is_some() && !options.empty {
                eprintln!("{LOGIN_ADVICE}");
            }
            for warning in
                dropped_runs.warning().into_iter().chain(private::warning(&member.data_dir))
            {
                eprintln!("holdfast: {warning}");
            }
            ExitCode::SUCCESS
        }
        Err(error) => exit_with_error(error, ExitCode::FAILURE),
    }
}

/// After root has restored into the directory of a service, that service must be able to write the files.
fn give_to(owner: &fs::Metadata, dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            give_to(owner, &entry.path())?;
        }
        lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}

fn report(restored: &Restored, member: &NewMember) {
    let RestoredMember { cluster_id, member_id, summary } = restored.restored_member;
    if restored.is_from_etcd {
        println!("etcd was at revision {}", restored.header.revision);
    }
    println!(
        "made {} of member {} ({member_id}), one of {} in the new cluster {cluster_id}",
        member.data_dir.display(),
        member.identity.name,
        member.members.len(),
    );
    let history = match summary.compacted {
        compacted if compacted == summary.revision => "history before it is compacted".to_owned(),
        compacted if compacted > 0 => format!("history is readable from revision {compacted}"),
        _ => "all history is readable".to_owned(),
    };
    println!(
        "{} keys, {} leases, revision {}: {history}",
        summary.keys, summary.leases, summary.revision
    );
    match summary.locks {
        0 => println!("no locks are held"),
        locks => println!(
            "{locks} locks are held, including any released since the file was saved: use --forget-leases \
             to drop them"
        ),
    }
    let names = Vec::from_iter(member.members.values().map(|node| node.name.as_str()));
    println!(
        "restore only {}: a member that prints another cluster id would be in a second cluster",
        names.join(", ")
    );
    println!(
        "before you start it, stop all members of the old cluster and wait for the longest TTL of its clients, which \
         may work under their old locks until then"
    );
}

/// Prints what the first revision means for fences and clients.
fn report_revisions(restored: &Restored, rebase: RestoreRebase, first: FirstRevision) {
    let can_skip = restored.restored_member.summary.version > ClusterVersion::FIRST;
    match first {
        FirstRevision::At(revision) => eprintln!(
            "holdfast: fencing tokens continue after {revision}. If one of your fences has a higher token, such as \
             one with 16 digits from an earlier restore, it will refuse every new holder: then restore with a higher \
             revision. Each later restore needs a higher one too"
        ),
        FirstRevision::Bumped if rebase.mark_compacted && can_skip => println!("{DIGITS_ADVICE}"),
        FirstRevision::Bumped => {}
    }
}

/// Prints warnings for the operator, one per line.
fn print_warnings(restored: &Restored, rebase: RestoreRebase, first: FirstRevision) {
    let Restored { restored_member, is_from_etcd, hash_checked, orphans, .. } = restored;
    let (bump_revision, is_bumped) = (rebase.bump_revision, first == FirstRevision::Bumped);
    // Such a cluster cannot skip the revisions used by an earlier restore of the same file.
    if is_bumped
        && restored_member.summary.version == ClusterVersion::FIRST
        && (!is_from_etcd || bump_revision > 0)
    {
        eprintln!(
            "holdfast: the file is from etcd or of cluster version 0. To restore it a second time, give \
             --bump-revision {}, and a larger value for each later restore: otherwise fencing tokens \
             repeat",
            bump_revision.saturating_mul(2)
        );
    }
    if !hash_checked {
        eprintln!(
            "holdfast: no hash was checked: the file has none, or --skip-hash-check was given"
        );
    }
    if *is_from_etcd && !hash_checked && is_bumped && bump_revision == 0 {
        eprintln!(
            "holdfast: the db of an etcd member that crashed or lagged lacks the last writes, whose revisions would \
             be used again; prefer a file of `etcdctl snapshot save`"
        );
    }
    if *orphans > 0 {
        eprintln!("holdfast: {orphans} keys referred to missing leases and now have no lease");
    }
}

fn exit_with_error(reason: impl fmt::Display, code: ExitCode) -> ExitCode {
    eprintln!("holdfast: {}", hide(&reason.to_string()));
    code
}

//! `restore` and `import`: create a member of a new cluster from a file.
//!
//! It takes all flags and environment variables of the server, so a member is restored and started with the same ones.

use std::error::Error;
use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use super::progress::Progress;
use holdfast_member::backup::force_new_cluster;
use holdfast_member::backup::new_cluster::{DEFAULT_BUMP_REVISION, NewMember, RestoredMember};
use holdfast_member::backup::restore::{self as from_file, Restored};
use holdfast_service::config::{Config, Discovery, MemberArgs, RESOLUTION_WAIT, ServerArgs};
use holdfast_service::server;
use holdfast_state::machine::{ClusterVersion, RestoreRebase};
use holdfast_state::types::text::printable;
use holdfast_state::vfs::private;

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
    file: PathBuf,

    // Before the other flags, which it would hide from the help.
    #[command(flatten)]
    member: MemberArgs,

    /// How many revisions to skip; must exceed the number written since the file was saved
    #[arg(long, value_name = "COUNT", default_value_t = DEFAULT_BUMP_REVISION)]
    #[arg(value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: i64,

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
        if config.unmatched_cluster.is_some() {
            runtime.block_on(config.match_own_urls(RESOLUTION_WAIT));
        }
        if let Some(bootstrap_error) = config.bootstrap_error {
            return Err(bootstrap_error.into());
        }
        if let Some(Discovery::Registry(_)) = &config.discovery {
            eprintln!(
                "holdfast: waiting until all members are listed under --discovery-token: restore them at the same time"
            );
        }
        // Without the list, each member would be restored as a cluster of its own.
        runtime.block_on(server::discover_members(&mut config))?;
        let settings = server::settings(&config);
        let member = NewMember {
            data_dir: settings.data_dir,
            identity: settings.identity,
            members: settings.initial_members,
        };
        Ok((member, config))
    }

    fn rebase(&self) -> RestoreRebase {
        let &Options { bump_revision, mark_compacted, keep_revisions, forget_leases, .. } = self;
        RestoreRebase {
            bump_revision: if keep_revisions { 0 } else { bump_revision },
            mark_compacted: mark_compacted && !keep_revisions,
            forget_leases,
        }
    }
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
    let total = std::fs::metadata(&options.file).map_or(0, |metadata| metadata.len());
    let mut progress = Progress::new("restoring", total);
    let (check_hash, rebase) = (!options.skip_hash_check, options.rebase());
    let restored =
        from_file::restore_with_report(&options.file, check_hash, rebase, &member, &mut |bytes| {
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
            print_warnings(&restored, rebase);
            for warning in &config.warnings {
                eprintln!("holdfast: {}", printable(warning));
            }
            if config.root_password_hash.is_some() {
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
fn give_to(owner: &fs::Metadata, dir: &Path) -> std::io::Result<()> {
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

/// Prints warnings for the operator, one per line.
fn print_warnings(restored: &Restored, rebase: RestoreRebase) {
    let Restored { restored_member, is_from_etcd, hash_checked, orphans, .. } = restored;
    let bump_revision = rebase.bump_revision;
    // Such a cluster cannot skip the revisions used by an earlier restore of the same file.
    if restored_member.summary.version == ClusterVersion::FIRST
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
    if *is_from_etcd && !hash_checked && bump_revision == 0 {
        eprintln!(
            "holdfast: the db of an etcd member that crashed or lagged lacks the last writes, whose revisions would \
             be used again; prefer a file of `etcdctl snapshot save`"
        );
    }
    if *orphans > 0 {
        eprintln!("holdfast: {orphans} keys referred to missing leases and now have no lease");
    }
}

fn exit_with_error(reason: impl std::fmt::Display, code: ExitCode) -> ExitCode {
    eprintln!("holdfast: {reason}");
    code
}

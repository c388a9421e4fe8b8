//! `restore` and `import`: create a member of a new cluster from a file.
//!
//! It takes all flags and environment variables of the server, so a member is restored and started with the same ones.

mod consent;

use std::error::Error;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use std::{fmt, fs, io};

use clap::Args;
use holdfast_common::secrets::hide;

use super::progress::Progress;
use holdfast_backup::longest_ttl::LongestTtl;
use holdfast_backup::new_cluster::{FirstRevision, NewMember, Pause, Plan, RestoredMember};
use holdfast_backup::restore::{self as from_file, Restored};
use holdfast_backup::scratch::ScratchDir;
use holdfast_backup::summary::StateSummary;
use holdfast_backup::{empty, force_new_cluster, old_data};
use holdfast_base::types::text::printable;
use holdfast_base::vfs::private;
use holdfast_server::config::{Config, Discovery, MemberArgs, RESOLUTION_WAIT, ServerArgs};
use holdfast_server::process;
use holdfast_state_machine::{BLIND_BUMP_REVISION, RestoreRebase, TokenDigits};

/// Also for a file without records, because a job can have had its first run since.
const LOSS_ADVICE: &str = "\
all changes since the backup are lost. Repeat those of users and passwords. Keep the schedulers of jobs stopped until \
you have marked each run that has succeeded since, with `holdfast runs NAME ID --mark-done`";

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

fn token_digits(text: &str) -> Result<TokenDigits, &'static str> {
    match text {
        "14" => Ok(TokenDigits::Fourteen),
        "16" => Ok(TokenDigits::Sixteen),
        _ => Err("it must be 14 or 16"),
    }
}

/// The command line of `restore`.
#[derive(Debug, Clone, Args)]
#[command(
    mut_args = |flag| flag.help_heading(None),
    after_help = "Stop all members of the old cluster. Then run this for every member of the new one, with the same file and\n\
                  options. It accepts all flags and variables of `holdfast server`, so pass those of the member.\n\
                  The member's old data moves to before-restore-N/ in its data directory. If it has served, that needs\n\
                  --replace-data, or your answer at a terminal.\n\n\
                  Holders from the old cluster may work until their TTLs expire, so the new cluster starts with a pause in\n\
                  which it grants no locks, and renews no leases from the file. Everything else works during the pause.\n\n\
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

    /// Start without a file or data, but above the fencing tokens of every earlier cluster of Holdfast or etcd
    #[arg(long, conflicts_with_all = ["file", "keep_revisions", "mark_compacted"])]
    empty: bool,

    /// Replace data that has served, without asking. Never pass this in anything that runs at each start, because each
    /// run loses all changes since the backup
    #[arg(long)]
    replace_data: bool,

    /// The length of the new fencing tokens, which follow the clock. Pass 14 for clients in Lua, such as APISIX, but only if no
    /// fence has seen a longer token [default: 14, or 16 if the old cluster may have issued tokens that long]
    #[arg(long, value_name = "14|16", value_parser = token_digits, conflicts_with = "keep_revisions")]
    token_digits: Option<TokenDigits>,

    /// Skip at least this many revisions. With to:REVISION, continue exactly there instead of following the clock; that must
    /// exceed every token that was ever issued. The clock replaces a COUNT of up to a billion [default: 0, or a billion with --mark-compacted=false]
    #[arg(long, value_name = "COUNT", value_parser = Bump::parse)]
    bump_revision: Option<Bump>,

    /// Fail watches from before the first revision as "compacted". =false keeps the history of the file readable, but watches
    /// then miss what was lost without an error, and a second restore repeats fencing tokens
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

    /// Omit leases and their keys, instead of letting them expire. This also drops and reports the records of `lock --once` that
    /// have a retention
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
        block_on(find_members(&mut config))??;
        let settings = process::settings(&config);
        let member = NewMember {
            data_dir: settings.data_dir,
            identity: settings.identity,
            members: settings.initial_members,
        };
        Ok((member, config))
    }

    fn plan(&self, config: &Config) -> Plan {
        let &Options { mark_compacted, keep_revisions, forget_leases, .. } = self;
        let (bump_revision, first) = match self.bump_revision {
            Some(Bump::By(count)) => (count, FirstRevision::Bumped),
            Some(Bump::To(revision)) => (0, FirstRevision::At(revision)),
            None => (if mark_compacted { 0 } else { BLIND_BUMP_REVISION }, FirstRevision::Bumped),
        };
        let mark_compacted = mark_compacted && !keep_revisions;
        Plan {
            check_hash: !self.skip_hash_check,
            rebase: RestoreRebase { bump_revision, mark_compacted, forget_leases },
            first,
            pause: config.restore_pause,
            // Without a file, nothing is known about the old cluster.
            digits: self.token_digits.or(self.empty.then_some(TokenDigits::Sixteen)),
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

fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = super::runtime(1)?;
    let result = runtime.block_on(work);
    // Dropping it would wait for name look-ups, which can hang.
    runtime.shutdown_background();
    Ok(result)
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
    match restore_member(&options, &member, &config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => exit_with_error(error, ExitCode::FAILURE),
    }
}

fn restore_member(
    options: &Options,
    member: &NewMember,
    config: &Config,
) -> Result<(), Box<dyn Error>> {
    private::restrict_umask();
    let owner = fs::metadata(&member.data_dir)
        .ok()
        .filter(|it| it.uid() != 0 && rustix::process::geteuid().is_root());
    if !options.replace_data {
        check_old_data(config)?;
    }
    let (file, _scratch) = options.source()?;
    let total = fs::metadata(&file).map_or(0, |metadata| metadata.len());
    let mut progress = Progress::new("restoring", total);
    let mut plan = options.plan(config);
    if options.empty && matches!(plan.pause, Pause::Covering(_)) {
        plan.pause = Pause::Exactly(pause_by_old_data(config)?);
    }
    let restored = from_file::restore(&file, plan, member, &mut |bytes| progress.show(bytes))?;
    drop(progress);
    if config.force_new_cluster && member.members.len() > 1 {
        force_new_cluster::disarm(&member.data_dir)?;
    }
    owner.map_or(Ok(()), |owner| give_to(&owner, &member.data_dir)).map_err(|error| {
        format!("cannot chown the restored files to the directory's owner: {error}")
    })?;
    report(&restored, member);
    if !plan.is_move() && !options.empty {
        println!("{LOSS_ADVICE}");
    }
    let of_flags = config.warnings.iter().map(|warning| printable(&hide(warning)));
    let of_files =
        restored.dropped_runs.warning().into_iter().chain(private::warning(&member.data_dir));
    for warning in warnings(&restored, plan).into_iter().chain(of_flags).chain(of_files) {
        eprintln!("holdfast: {warning}");
    }
    Ok(())
}

/// Fails if the member has data that has served, unless the operator agrees to replace it.
fn check_old_data(config: &Config) -> Result<(), Box<dyn Error>> {
    match block_on(old_data::served(&config.data_dir, config.wal_dir.as_deref()))?? {
        Some(found) if !consent::is_given(&found)? => Err(format!(
            "{found}, so nothing is restored. To continue with that data, start the member without `restore`, and \
             remove `restore` from any start script. To set it aside and lose all changes since the backup, run this \
             once with --replace-data"
        )
        .into()),
        _ => Ok(()),
    }
}

/// Without a file, only the member's old data can show the TTLs of the old cluster's clients.
fn pause_by_old_data(config: &Config) -> Result<Duration, Box<dyn Error>> {
    let usual = config.restore_pause.covering(&LongestTtl::default())?;
    let longest = match block_on(old_data::longest_ttl(&config.data_dir))? {
        Ok(longest) => longest,
        Err(error) => {
            eprintln!(
                "holdfast: the old data cannot show which TTLs the pause must cover: {error}"
            );
            return Ok(usual);
        }
    };
    let pause = config.restore_pause.covering(&longest)?;
    if pause > usual {
        eprintln!(
            "holdfast: in this member's old data, {longest}: pass --holdfast-restore-pause {}s to each member that \
             prints another cluster id",
            pause.as_secs()
        );
    }
    Ok(pause)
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
    let RestoredMember { cluster_id, member_id, summary, pause, .. } = restored.restored_member;
    if restored.is_from_etcd {
        println!("etcd was at revision {}", restored.header.revision);
    }
    if let Some(folder) = &restored.old_data {
        println!("moved the old data to {}", folder.display());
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
    let StateSummary { keys, leases, locks, revision, .. } = summary;
    println!("{keys} keys, {leases} leases, {locks} locks, revision {revision}: {history}");
    let names = Vec::from_iter(member.members.values().map(|node| node.name.as_str()));
    println!(
        "once all members of the old cluster have stopped, start {}, which must all print the same cluster id",
        names.join(", ")
    );
    match pause.as_secs_f64() {
        0.0 => println!(
            "the new cluster grants locks at once, so all holders of the old one must have stopped"
        ),
        seconds => println!(
            "the new cluster grants no lock for its first {seconds}s, which must cover the longest TTL of your \
             clients; --holdfast-restore-pause changes that time"
        ),
    }
}

fn warnings(restored: &Restored, plan: Plan) -> Vec<String> {
    let Restored { is_from_etcd, hash_checked, orphans, .. } = *restored;
    let is_long = restored.restored_member.digits == TokenDigits::Sixteen;
    let tokens = match plan.first {
        FirstRevision::At(revision) => Some(format!(
            "fencing tokens continue after {revision}. A fence that has seen a higher token refuses every new \
             holder: then restore again with --token-digits 16 instead"
        )),
        _ if plan.is_move() => None,
        _ if !plan.follows_clock() => Some(
            "with --mark-compacted=false, each further restore needs a larger --bump-revision, or fencing tokens repeat".to_owned(),
        ),
        _ if restored.is_long_by_old_data => Some(
            "fencing tokens get 16 digits, because this member's old data is from a cluster that may have issued \
             tokens that long: pass --token-digits 16 to each member that prints another cluster id".to_owned(),
        ),
        _ => (is_long && plan.digits.is_none()).then(|| {
            "fencing tokens get 16 digits, because the old cluster or --bump-revision may have reached that length. \
             Only clients in Lua, such as APISIX, need fewer: see --token-digits".to_owned()
        }),
    };
    let others = [
        (!hash_checked).then(|| "no hash was checked: the file has none, or --skip-hash-check was given".to_owned()),
        (is_from_etcd && !hash_checked && plan.is_move()).then(|| {
            "the db of an etcd member that crashed or lagged lacks the last writes, whose revisions would be used \
             again; prefer a file of `etcdctl snapshot save`".to_owned()
        }),
        (orphans > 0).then(|| format!("{orphans} keys referred to missing leases and now have no lease")),
    ];
    tokens.into_iter().chain(others.into_iter().flatten()).collect()
}

fn exit_with_error(reason: impl fmt::Display, code: ExitCode) -> ExitCode {
    eprintln!("holdfast: {}", hide(&reason.to_string()));
    code
}

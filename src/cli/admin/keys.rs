//! `put`, `get` and `del`, with etcdctl's output and exit codes.

use std::ffi::OsString;
use std::io::{self, Read};

use bytes::Bytes;
use clap::{Arg, ArgAction, Args};

use super::danger::{Caution, Danger};
use super::json::{self, header, pair};
use super::print::{Form, json_line, line};
use super::{Connected, Error, Result, guarded, spare, wrong};
use holdfast_base::types::KeyRange;
use holdfast_etcd_api::fence::{FENCE_BINARY, SHARED_FENCE_BINARY};
use holdfast_messages::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_messages::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};

/// The most that `--max-request-bytes` can allow.
const MAX_VALUE_BYTES: u64 = 32 << 20;
/// The exit code of etcdctl for an unknown choice.
const EXIT_CHOICE: u8 = 4;

/// Lets a switch take a value too, as in etcdctl's `--prefix=true`.
pub(super) fn as_in_go(flag: Arg) -> Arg {
    if !matches!(flag.get_action(), ArgAction::SetTrue) {
        return flag;
    }
    flag.num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .value_name("BOOL")
        .hide_possible_values(true)
}

#[derive(Debug, Args)]
pub struct Span {
    /// A key, or the first key and the end of a range, which is excluded
    #[arg(value_name = "KEY")]
    keys: Vec<OsString>,
    /// All keys that begin with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// All keys from KEY on
    #[arg(long)]
    from_key: bool,
}

impl Span {
    /// The `key` and the `range_end` of a request.
    pub(super) fn range(&self) -> Result<(Bytes, Bytes)> {
        match (&self.keys[..], self.prefix, self.from_key) {
            ([key], false, false) => Ok((bytes(key), Bytes::new())),
            ([key, end], false, false) => Ok((bytes(key), bytes(end))),
            ([key], true, false) => Ok(with_prefix(key.as_encoded_bytes())),
            ([key], false, true) => Ok((bytes(key).max("\0".into()), "\0".into())),
            _ => Err(wrong(
                "pass a key, and at most one of these: the end of a range, --prefix, --from-key",
            )),
        }
    }
}

pub fn with_prefix(prefix: &[u8]) -> (Bytes, Bytes) {
    match KeyRange::prefix(prefix) {
        KeyRange::Span { start, end } => (start, end),
        _ => (Bytes::copy_from_slice(prefix.max(b"\0")), "\0".into()),
    }
}

fn bytes(text: &OsString) -> Bytes {
    Bytes::copy_from_slice(text.as_encoded_bytes())
}

#[derive(Debug, Args)]
pub struct Change {
    /// Print the previous values
    #[arg(long)]
    prev_kv: bool,
    /// Only while this exclusive lock is held with this token, as in "$HOLDFAST_FENCE". Repeatable
    #[arg(long, value_name = "NAME=TOKEN")]
    fence: Vec<String>,
    /// The same for a semaphore or a shared lock
    #[arg(long, value_name = "NAME=TOKEN")]
    fence_shared: Vec<String>,
    #[command(flatten)]
    form: Form,
}

impl Change {
    fn fences(&self) -> Vec<(&'static str, String)> {
        let shared = self.fence_shared.iter().map(|it| (SHARED_FENCE_BINARY, it.clone()));
        self.fence.iter().map(|it| (FENCE_BINARY, it.clone())).chain(shared).collect()
    }
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go, after_help = "Examples:\n  holdfast put config/color blue\n  holdfast put config/app < app.json")]
pub struct Put {
    /// The key, and its value. Without a value, standard input is read
    #[arg(value_name = "KEY VALUE")]
    words: Vec<OsString>,
    /// Delete the key when this lease ends
    #[arg(long, value_name = "ID", default_value = "0", hide_default_value = true)]
    lease: String,
    /// Keep the current value
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    ignore_lease: bool,
    #[command(flatten)]
    change: Change,
}

pub(super) async fn put(command: Connected<Put>) -> Result {
    let (Put { words, lease, ignore_value, ignore_lease, change }, mut caller) =
        command.open().await?;
    let (key, value) = match (&words[..], ignore_value) {
        ([key], true) => (bytes(key), Bytes::new()),
        ([key], false) => (bytes(key), standard_input()?),
        ([key, value], false) => (bytes(key), bytes(value)),
        _ => {
            return Err(wrong(
                "pass a key and one value, or only a key with --ignore-value; quote a value with spaces",
            ));
        }
    };
    let (lease, prev_kv) = (super::upkeep::lease_id(&lease)?, change.prev_kv);
    let request = PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease };
    let written = caller.write("KV/Put", request, &change.fences()).await;
    caller.close().await;
    let answer: PutResponse = written?;
    if change.form.is_json() {
        return json_line(&json::Put {
            header: header(answer.header),
            prev_kv: answer.prev_kv.as_ref().map(pair),
        });
    }
    line("OK")?;
    answer.prev_kv.iter().try_for_each(|pair| change.form.pair(pair))
}

fn standard_input() -> Result<Bytes> {
    let mut value = Vec::new();
    match io::stdin().take(MAX_VALUE_BYTES).read_to_end(&mut value).map(|length| length as u64) {
        Ok(0) => Err(wrong("pass a value, as an argument or on standard input")),
        Ok(MAX_VALUE_BYTES) => {
            Err(format!("the value must have less than {MAX_VALUE_BYTES} bytes").into())
        }
        Ok(_) => Ok(value.into()),
        Err(error) => Err(format!("standard input: {error}").into()),
    }
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go, after_help = "Examples:\n  holdfast get config/color --print-value-only\n  holdfast get config/ --prefix")]
pub struct Get {
    #[command(flatten)]
    span: Span,
    /// At most this many keys
    #[arg(long, value_name = "COUNT")]
    limit: Option<i64>,
    /// As of this revision
    #[arg(long, value_name = "REVISION")]
    rev: Option<i64>,
    /// l for the latest state; s for that of one member, which needs no quorum and may be old
    #[arg(long, default_value = "l")]
    consistency: String,
    /// KEY, VALUE, VERSION, CREATE or MODIFY
    #[arg(long, value_name = "FIELD")]
    sort_by: Option<String>,
    /// ASCEND or DESCEND
    #[arg(long)]
    order: Option<String>,
    /// Print no values
    #[arg(long)]
    keys_only: bool,
    /// Print no keys
    #[arg(long)]
    print_value_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    count_only: bool,
    #[command(flatten)]
    form: Form,
}

pub(super) async fn get(command: Connected<Get>) -> Result {
    let (get, mut caller) = command.open().await?;
    let (key, range_end) = get.span.range()?;
    let unknown =
        |flag| Error::new(format!("{flag} has an unknown value; see --help"), EXIT_CHOICE);
    let target = get.sort_by.as_deref().unwrap_or("KEY").to_uppercase().replace("MODIFY", "MOD");
    let order = get.order.as_deref().unwrap_or("NONE").to_uppercase();
    if !["l", "s"].contains(&get.consistency.as_str()) {
        return Err(unknown("--consistency"));
    }
    let request = RangeRequest {
        key,
        range_end,
        limit: get.limit.unwrap_or(0),
        revision: get.rev.unwrap_or(0),
        sort_target: SortTarget::from_str_name(&target).ok_or_else(|| unknown("--sort-by"))?.into(),
        sort_order: SortOrder::from_str_name(&order).ok_or_else(|| unknown("--order"))?.into(),
        serializable: get.consistency == "s",
        keys_only: get.keys_only,
        count_only: get.count_only,
        ..RangeRequest::default()
    };
    let RangeResponse { header: head, kvs, more, count } = caller.read("KV/Range", request).await?;
    // Scripts capture that value, and set ETCDCTL_WRITE_OUT for other commands.
    if get.form.is_json() && !get.print_value_only {
        json_line(&json::Range {
            header: header(head),
            kvs: kvs.iter().map(pair).collect(),
            more,
            count,
        })
    } else if get.count_only {
        line(count.to_string())
    } else if get.print_value_only {
        kvs.iter().try_for_each(|pair| get.form.bytes(&pair.value))
    } else {
        kvs.iter().try_for_each(|pair| get.form.pair(pair))
    }
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go, after_help = "It prints the number of deleted keys. It refuses a range that has locks or records of --once.\n\nExample:\n  holdfast del config/ --prefix")]
pub struct Del {
    #[command(flatten)]
    span: Span,
    /// Keep the holders and waiters of locks, and the records of --once. The other keys are then not all deleted at one revision
    #[arg(long)]
    spare_locks: bool,
    /// Delete those too. The next holder can then begin while a job still runs, and finished jobs can run again
    #[arg(long, conflicts_with = "spare_locks")]
    force: bool,
    /// Delete a few keys at a time, so that very many keys delay no other client. They are then not deleted at one revision
    #[arg(long)]
    in_pages: bool,
    #[command(flatten)]
    caution: Caution,
    #[command(flatten)]
    change: Change,
}

pub(super) async fn del(command: Connected<Del>) -> Result {
    let (Del { span, spare_locks, force, in_pages, caution, change }, mut caller) =
        command.open().await?;
    let fence = change.fences();
    let Change { prev_kv, form, .. } = change;
    let (key, range_end) = span.range()?;
    if caution.dry_run {
        let danger =
            if spare_locks { Danger::Harmless } else { Danger::DeletedKeys(key, range_end) };
        return caution.check(&mut caller, danger).await;
    }
    let request = DeleteRangeRequest { key, range_end, prev_kv };
    let deleted = match (force, in_pages || spare_locks) {
        (true, false) => caller.write("KV/DeleteRange", request, &fence).await,
        (false, false) => guarded::delete(&mut caller, request, &fence).await,
        (_, true) => {
            if !force && !spare_locks {
                guarded::check(&mut caller, &request).await?;
            }
            spare::delete(&mut caller, &request, &fence, !force).await
        }
    };
    caller.close().await;
    let answer: DeleteRangeResponse = deleted?;
    if form.is_json() {
        let prev_kvs = answer.prev_kvs.iter().map(pair).collect();
        return json_line(&json::Delete {
            header: header(answer.header),
            deleted: answer.deleted,
            prev_kvs,
        });
    }
    line(answer.deleted.to_string())?;
    answer.prev_kvs.iter().try_for_each(|pair| form.pair(pair))
}

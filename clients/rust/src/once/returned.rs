//! What the work of `once` returns may have failed, still be running, or never have begun.
//!
//! Generic code can read only values whose whole type it names. So the call judges the usual forms of a process's result
//! by their value. It refuses other work by the name of its type, before that work begins, and so repeats none.

use std::any::type_name;
use std::process::{ExitStatus, Output};

use try_specialize::{LifetimeFree, TrySpecialize};

use crate::error::Error;

/// The paths of the standard types whose parameters are searched, as those of tuples and arrays are.
const COLLECTIONS: [&str; 7] = [
    "alloc::boxed::",
    "alloc::collections::",
    "alloc::vec::Vec",
    "core::option::Option",
    "core::pin::Pin",
    "core::result::Result",
    "std::collections::",
];
/// The types of `std` and `tokio` that stand for started work.
const STARTED: [&str; 6] =
    ["Child", "ExitStatus", "JoinHandle", "JoinSet", "Output", "ScopedJoinHandle"];
/// The iterators that call a function for each item.
const CALLING: [&str; 7] =
    ["::Map<", "::Filter<", "::FilterMap<", "::FlatMap<", "::Inspect<", "::MapWhile<", "::Scan<"];

/// Refuses a type in which unfinished or failed work would count as a success.
pub(super) fn check_type<T>() -> Result<(), Error> {
    let name = type_name::<T>();
    if is_form_of::<ExitStatus>(name) || is_form_of::<Output>(name) {
        return Ok(());
    }
    let mut parts = Vec::new();
    search(name, false, &mut parts);
    // Beside other results, an iterator or a closure is one more result.
    let is_only_lazy = parts.iter().any(|it| is_lazy(it.name))
        && parts.iter().all(|it| it.is_key || is_lazy(it.name));
    if is_only_lazy || parts.iter().any(|it| is_started(it.name)) {
        return Err(Error::Invalid(format!(
            "the work of `once` returns {name}, which may be unfinished or have failed: \
             wait for it inside the work, check its result, and return only data"
        )));
    }
    Ok(())
}

/// The first status in `output` that is no success.
pub(super) fn failed_status<T>(output: &T) -> Option<ExitStatus> {
    let statuses = items::<T, ExitStatus>(output).iter().copied();
    let of_outputs = items::<T, Output>(output).iter().map(|it| it.status);
    statuses.chain(of_outputs).find(|it| !it.success())
}

/// Whether [`items`] reads a value of the type `name`.
fn is_form_of<Item>(name: &str) -> bool {
    [type_name::<Item>(), type_name::<Option<Item>>(), type_name::<Vec<Item>>()].contains(&name)
}

fn items<T, Item: LifetimeFree>(output: &T) -> &[Item] {
    let alone = output.try_specialize_ref::<Item>().map(std::slice::from_ref);
    alone
        .or_else(|| output.try_specialize_ref::<Option<Item>>().map(Option::as_slice))
        .or_else(|| output.try_specialize_ref::<Vec<Item>>().map(Vec::as_slice))
        .unwrap_or_default()
}

/// A type that is no collection.
struct Part<'a> {
    name: &'a str,
    /// A key is a label for its value, and no result.
    is_key: bool,
}

/// Adds the parts of the type `name`.
fn search<'a>(name: &'a str, is_key: bool, parts: &mut Vec<Part<'a>>) {
    let (path, rest) = name.split_once(['<', '(', '[']).unwrap_or((name, ""));
    let is_collection = path.is_empty() || COLLECTIONS.iter().any(|it| path.starts_with(it));
    match rest.strip_suffix(['>', ')', ']']).filter(|it| is_collection && !it.is_empty()) {
        None => parts.push(Part { name, is_key }),
        Some(list) => {
            let mut parameters = parameters(list);
            if path.ends_with("Map") {
                parameters.by_ref().take(1).for_each(|key| search(key, true, parts));
            }
            // The rest are an array's length, a hasher or an error, except in a tuple.
            let count = if name.starts_with('(') { usize::MAX } else { 1 };
            parameters.take(count).for_each(|it| search(it, is_key, parts));
        }
    }
}

fn parameters(list: &str) -> impl Iterator<Item = &str> {
    let (mut depth, mut previous) = (0_isize, ' ');
    let ends_parameter = move |character| {
        match character {
            '<' | '(' | '[' => depth += 1,
            '>' if previous == '-' => {}
            '>' | ')' | ']' => depth -= 1,
            _ => {}
        }
        previous = character;
        depth == 0 && matches!(character, ',' | ';')
    };
    list.split(ends_parameter).map(str::trim).filter(|it| !it.is_empty())
}

fn is_started(name: &str) -> bool {
    let path = name.split_once('<').map_or(name, |it| it.0);
    (path.starts_with("std::") || path.starts_with("tokio::"))
        && path.rsplit_once("::").is_some_and(|it| STARTED.contains(&it.1))
}

/// The future of an `async` block or function has the name of a closure.
fn is_lazy(name: &str) -> bool {
    name.ends_with("{{closure}}")
        || name.starts_with("dyn core::future::")
        || name.starts_with("futures_util::future::")
        || name.starts_with("core::iter::") && CALLING.iter().any(|it| name.contains(it))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashMap, VecDeque};
    use std::process::Child;
    use std::sync::{Arc, Mutex};
    use std::thread;

    use futures::future::{BoxFuture, join_all};

    use super::*;

    fn is_refused<T>(_: T) -> bool {
        check_type::<T>().is_err()
    }

    #[test]
    #[cfg(unix)]
    fn the_result_of_a_process_counts_by_its_status() {
        use std::os::unix::process::ExitStatusExt;

        let [good, bad] = [0, 1 << 8].map(ExitStatus::from_raw);
        let output = |status| Output { status, stdout: Vec::new(), stderr: Vec::new() };
        assert_eq!(failed_status(&bad), Some(bad));
        assert_eq!(failed_status(&Some(output(bad))), Some(bad));
        assert_eq!(failed_status(&vec![output(good), output(bad)]), Some(bad));
        assert_eq!(failed_status(&output(good)), None);
        assert_eq!(failed_status(&String::from("borrowed").as_str()), None);
        assert!(!is_refused(good) && !is_refused(Some(good)) && !is_refused(vec![output(good)]));
    }

    #[test]
    fn started_work_that_cannot_be_read_is_refused_in_any_collection() {
        assert!(check_type::<Child>().is_err());
        assert!(check_type::<(u8, tokio::process::Child)>().is_err());
        assert!(check_type::<[thread::JoinHandle<(u8, u8)>; 2]>().is_err());
        assert!(check_type::<VecDeque<tokio::task::JoinHandle<()>>>().is_err());
        assert!(check_type::<tokio::task::JoinSet<()>>().is_err());
        assert!(check_type::<HashMap<(u8, u8), Vec<Output>>>().is_err());
        assert!(check_type::<(fn() -> u8, Vec<std::io::Result<ExitStatus>>)>().is_err());
    }

    #[test]
    fn code_that_has_not_run_is_refused_alone_and_data_among_results() {
        let lines = || [1].iter().map(i32::to_string).enumerate();
        assert!(is_refused(lines()) && is_refused([lines()]) && is_refused((lines(), lines())));
        assert!(is_refused(BTreeMap::from([("label", lines())])));
        assert!(is_refused(vec![async {}]) && is_refused(join_all([async {}])));
        assert!(check_type::<BoxFuture<'_, ()>>().is_err());
        assert!(!is_refused((1, lines())));
    }

    #[test]
    fn data_is_accepted() {
        struct Output;

        assert!(!is_refused(()) && !is_refused(Output) && !is_refused(([1], "text")));
        assert!(!is_refused(0..9) && !is_refused([1].iter().zip([1]).rev()));
        assert!(!is_refused(HashMap::from([(1, ())]).into_keys()));
        assert!(!is_refused(vec![1].into_iter()));
        assert!(check_type::<Arc<Mutex<Child>>>().is_ok());
        assert!(check_type::<Box<dyn Fn() -> Child>>().is_ok());
        assert!(check_type::<std::io::Lines<std::io::BufReader<std::fs::File>>>().is_ok());
    }
}

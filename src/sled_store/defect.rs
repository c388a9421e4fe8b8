//! Distinguishes a defect of the engine from an error of the disk.
//!
//! New files cure a defect, so a running member writes them from its memory. They would not cure a disk.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Malfunction(String);

/// The error for an engine that has panicked, or makes no progress.
pub fn malfunction(text: String) -> io::Error {
    io::Error::other(Malfunction(text))
}

/// Runs `work`, and returns its panic as an error.
pub fn catch_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(malfunction(format!("the engine panicked: {}", panic_message(&*panic))))
    })
}

pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// A malfunction proves no damage: sled also panics long after its background thread has met a full disk.
pub fn is_malfunction(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|error| error.is::<Malfunction>())
}

/// An error of the same kind as `error`.
pub fn with_text(error: &io::Error, text: String) -> io::Error {
    if is_malfunction(error) { malfunction(text) } else { io::Error::new(error.kind(), text) }
}

/// Whether a read has succeeded, but returned other data than was stored.
pub fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

pub fn is_defect(error: &io::Error) -> bool {
    is_damage(error) || is_malfunction(error)
}

//! Distinguishes a defect of the engine from an error of the disk.
//!
//! New files cure a defect, so a running member writes them from its memory. They would not cure a disk.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Panic(String);

/// Runs `work`, and returns its panic as an error.
pub fn catch_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(io::Error::other(Panic(format!("the engine panicked: {}", panic_message(&*panic)))))
    })
}

pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// A panic proves no damage: sled also panics long after its background thread has met a full disk.
pub fn is_panic(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|error| error.is::<Panic>())
}

/// An error of the same kind as `error`.
pub fn with_text(error: &io::Error, text: String) -> io::Error {
    if is_panic(error) { io::Error::other(Panic(text)) } else { io::Error::new(error.kind(), text) }
}

pub fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

pub fn is_defect(error: &io::Error) -> bool {
    is_damage(error) || is_panic(error)
}

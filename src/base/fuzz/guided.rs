//! Lets libFuzzer make the mutations of a test, guided by the code that they reach. `tests/fuzz` builds and runs this.

use std::cell::Cell;
use std::ffi::{CString, c_char, c_int};
use std::path::PathBuf;

use crate::clock::{Entropy, SeededEntropy};

type Reader = dyn FnMut(&[u8], &dyn Entropy);

unsafe extern "C" {
    fn LLVMFuzzerRunDriver(
        count: *mut c_int,
        arguments: *mut *const *const c_char,
        callback: extern "C" fn(*const u8, usize) -> c_int,
    ) -> c_int;
}

thread_local! {
    /// libFuzzer passes no context to its callback.
    static READER: Cell<Option<*mut Reader>> = const { Cell::new(None) };
}

/// Ends the process when the time is up or `read` panics. `HOLDFAST_FUZZ_ARGUMENTS` has libFuzzer's command line,
/// whose first word is the folder of the corpus.
pub fn run(valid: &[Vec<u8>], read: &mut dyn FnMut(&[u8], &dyn Entropy)) {
    let line = std::env::var("HOLDFAST_FUZZ_ARGUMENTS").expect("tests/fuzz sets it");
    let corpus = PathBuf::from(line.split(' ').next().expect("a folder"));
    for (number, bytes) in valid.iter().enumerate() {
        std::fs::write(corpus.join(format!("valid-{number}")), bytes).expect("the folder exists");
    }
    let words = std::iter::once("fuzz").chain(line.split(' '));
    let words: Vec<CString> = words.map(|word| CString::new(word).expect("it is text")).collect();
    let pointers: Vec<_> = words.iter().map(|word| word.as_ptr()).collect();
    let (mut count, mut arguments) = (pointers.len() as c_int, pointers.as_ptr());
    // SAFETY: only the lifetime of the reader is erased. It and the arguments outlive the driver.
    unsafe {
        READER.set(Some(std::mem::transmute(std::ptr::from_mut(read))));
        LLVMFuzzerRunDriver(&mut count, &mut arguments, read_input);
    }
}

/// A panic aborts here, and libFuzzer saves the input.
extern "C" fn read_input(data: *const u8, length: usize) -> c_int {
    let read = READER.get().expect("the driver calls back on its own thread");
    // SAFETY: the driver passes an allocation of `length` bytes, and makes one call at a time.
    let (bytes, read) = unsafe { (std::slice::from_raw_parts(data, length), &mut *read) };
    read(bytes, &SeededEntropy::new(crc32fast::hash(bytes).into()));
    0
}

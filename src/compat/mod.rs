//! The paths by which `main.rs` and the tests name the items of the inner crates. The server uses none of them.

mod former_paths;
pub mod released_paths;

//! The public paths that this crate has had in its releases. They only re-export items, so that programs which name them
//! still compile. The server uses none of them.

mod former_paths;
pub mod released_paths;

//! The methods of [`Node`](super::Node) that only call a part. Each contract is with the method that is called.

mod cluster;
mod logins;
mod replica;
mod writes;

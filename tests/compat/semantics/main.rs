//! What Holdfast answers, compared with what etcd answers.

// Real processes, in real time.
#![allow(clippy::disallowed_methods)]

mod differential;
mod gateway;
mod scripts;
mod wire;

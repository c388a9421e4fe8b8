//! Generates the public messages of `proto/`, with prost's plain codec and none of the server's changes.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=../../proto");
    let mut files = Vec::new();
    for folder in ["../../proto/etcd", "../../proto/holdfast/v1"] {
        for entry in std::fs::read_dir(folder)? {
            files.push(entry?.path());
        }
    }
    files.sort();
    tonic_prost_build::configure()
        .build_client(false)
        .build_server(false)
        // Tests of large responses keep many keys and values.
        .bytes(".etcdserverpb")
        .bytes(".mvccpb")
        .include_file("messages.rs")
        .compile_fds(protox::compile(files, ["../../proto"])?)?;
    Ok(())
}

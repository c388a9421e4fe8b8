//! Compares our reading of random lines with that of systemd's own parser and of Compose.
//!
//! `ENV_FILE_SEED=N` draws other lines.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;
use std::{env, fs, ptr};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::syntax::{Variables, parse};

/// Compose reads all accepted lines in one run, but needs a run for each refused one.
const ACCEPTED: usize = 3_000;
const REFUSED: usize = 40;
const CHARACTERS: &str = "abcnx05_é     \t\n\r''\"\"\\\\\\$$##{}()`=:;&%~-\u{a0}";

fn random_line(random: &mut StdRng, name: &str) -> String {
    let characters = Vec::from_iter(CHARACTERS.chars());
    let quote = ["", "'", "\""].choose(random).unwrap();
    let length = random.random_range(0..8);
    let value = String::from_iter((0..length).map(|_| characters.choose(random).unwrap()));
    // Without quotes, the rest would be another line.
    let value = if quote.is_empty() { value.replace(['\n', '\r'], "") } else { value };
    let end = ["\n", "\n", "\r\n", " \n", " #c\n"].choose(random).unwrap();
    format!("{name}={quote}{value}{quote}{end}")
}

/// systemd has no command for this, so it calls the function behind `EnvironmentFile` in its private library.
fn by_systemd(folder: &Path, text: &str) -> Variables {
    type Load =
        unsafe extern "C" fn(*mut c_void, *const c_char, *mut *const *const c_char) -> c_int;
    let linked = Command::new("ldd").arg("/lib/systemd/systemd").output().unwrap().stdout;
    let linked = String::from_utf8(linked).unwrap();
    let library = linked.split(' ').find(|it| it.contains("/libsystemd-shared")).unwrap();
    let file = folder.join("env");
    fs::write(&file, text).unwrap();
    let [library, file] =
        [library.as_bytes(), file.as_os_str().as_bytes()].map(|it| CString::new(it).unwrap());
    let (mut variables, mut list) = (Variables::new(), ptr::null());
    // SAFETY: the function has this type, and returns a list of strings that ends with a null pointer.
    unsafe {
        let library = libc::dlopen(library.as_ptr(), libc::RTLD_LAZY);
        let load = libc::dlsym(library, c"load_env_file".as_ptr());
        assert!(!load.is_null());
        let load = std::mem::transmute::<*mut c_void, Load>(load);
        assert_eq!(load(ptr::null_mut(), file.as_ptr(), &mut list), 0);
        while !list.is_null() && !(*list).is_null() {
            let (name, value) = CStr::from_ptr(*list).to_str().unwrap().split_once('=').unwrap();
            variables.insert(name.to_owned(), Some(value.to_owned()));
            list = list.add(1);
        }
    }
    variables
}

/// The error is Compose's message.
fn by_compose(folder: &Path, text: &str) -> Result<Variables, String> {
    fs::write(folder.join("env"), text).unwrap();
    fs::write(folder.join("compose.yml"), "services: {job: {image: job, env_file: env}}").unwrap();
    let mut compose = Command::new(env::var("COMPOSE").expect("COMPOSE names Compose 2 or later"));
    compose.args(["--project-name=test", "config", "--format=json"]).current_dir(folder);
    let output = compose.env_clear().output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let config: Value = serde_json::from_slice(&output.stdout).unwrap();
    let found = config["services"]["job"]["environment"].as_object().into_iter().flatten();
    // The output is a Compose file again, in which each $ is doubled.
    Ok(found
        .map(|(name, it)| (name.clone(), it.as_str().map(|it| it.replace("$$", "$"))))
        .collect())
}

#[test]
#[ignore = "needs systemd compose_plugin"]
fn a_value_is_that_of_systemd_and_compose_or_they_disagree() {
    let seed = env::var("ENV_FILE_SEED").map_or(1, |it| it.parse().unwrap());
    let (mut random, folder) = (StdRng::seed_from_u64(seed), tempfile::tempdir().unwrap());
    let (folder, mut accepted, mut refused) = (folder.path(), Vec::new(), Vec::new());
    while accepted.len() < ACCEPTED {
        let name = format!("V{}", accepted.len());
        let line = random_line(&mut random, &name);
        match parse(&line) {
            Ok(read) if read.len() == 1 => accepted.push((name, line)),
            Ok(_) => {}
            // Both would put a comment after a tab into the value.
            Err(_) if line.contains("\t#") => {}
            Err(_) => refused.push(line),
        }
    }
    let check = |program: &str, lines: &[(String, String)], read: &dyn Fn(&str) -> Variables| {
        let text = String::from_iter(lines.iter().map(|(_, line)| line.as_str()));
        let (ours, theirs) = (parse(&text).unwrap(), read(&text));
        for (name, line) in lines {
            assert_eq!(ours.get(name), theirs.get(name), "seed {seed}, {program}: {line:?}");
        }
    };
    check("systemd", &accepted, &|text| by_systemd(folder, text));
    // Compose refuses these, so they have no second meaning.
    accepted.retain(|(_, line)| !line.contains("\\'\n") && !line.contains("\\'\r\n"));
    accepted.retain(|(_, line)| !line.contains("\\' \n"));
    check("Compose", &accepted, &|text| by_compose(folder, text).unwrap());
    for line in &refused[..REFUSED] {
        let systemds = by_systemd(folder, line);
        assert_ne!(by_compose(folder, line), Ok(systemds), "seed {seed}: both agree on {line:?}");
    }
}

//! Makes a member's wall clock jump, with libfaketime. The monotonic clock is unaffected.

use std::path::{Path, PathBuf};

use holdfast_e2e::shell::run;
use rand::RngExt;

use super::{ActiveFault, Nemesis, Undo};
use crate::members::Members;

const LIBRARIES: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];

const JUMP_SECONDS: i64 = 300;

/// The dynamically linked build in `HOLDFAST_DYNAMIC_BIN`. libfaketime cannot be preloaded into a static binary.
pub fn dynamic_program() -> Option<PathBuf> {
    std::env::var_os("HOLDFAST_DYNAMIC_BIN").map(PathBuf::from)
}

/// Whether this fault is available for the rotation.
pub fn clocks_can_jump() -> bool {
    dynamic_program().is_some() && library().is_ok()
}

/// Configures the members to start with libfaketime preloaded.
pub fn prepare(members: &mut Members) -> Result<(), String> {
    let library = library()?;
    for member in 0..members.size() {
        let file = offset_file(members, member);
        std::fs::create_dir_all(members.data(member)).map_err(|e| e.to_string())?;
        std::fs::write(&file, "+0").map_err(|e| e.to_string())?;
        for (variable, value) in variables(&library, &file) {
            members.set_env(member, variable, &value);
        }
    }
    Ok(())
}

fn library() -> Result<String, String> {
    let found = LIBRARIES.iter().find(|l| Path::new(l).exists());
    found.map(|l| (*l).to_owned()).ok_or("there is no libfaketime".to_owned())
}

fn variables(library: &str, file: &Path) -> [(&'static str, String); 4] {
    [
        ("LD_PRELOAD", library.to_owned()),
        ("FAKETIME_TIMESTAMP_FILE", file.to_string_lossy().into_owned()),
        ("FAKETIME_NO_CACHE", "1".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ]
}

fn offset_file(members: &Members, member: usize) -> PathBuf {
    members.data(member).join("clock-offset")
}

impl Nemesis<'_> {
    pub(super) fn jump_clock(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.leader_or_follower(leader);
        let pid = self.members.pid(target).ok_or("the member does not run")?;
        let maps =
            std::fs::read_to_string(format!("/proc/{pid}/maps")).map_err(|e| e.to_string())?;
        if !maps.contains("libfaketime") {
            return Err("the program is linked statically: its clock cannot be set".to_owned());
        }
        let jump = if self.random.random_bool(0.5) { JUMP_SECONDS } else { -JUMP_SECONDS };
        std::fs::write(offset_file(self.members, target), format!("{jump:+}"))
            .map_err(|e| e.to_string())?;
        let description = format!("the wall clock of {target} jumps by {jump} s, leader {leader}");
        let healthy = self.others(&[]);
        Ok(ActiveFault::new(vec![target], description, healthy, Undo::SetClock(target)))
    }

    /// Confirms the jump by running `date` with the member's clock settings.
    pub(super) fn confirm_clock_jump(&self, member: usize) -> Result<String, String> {
        let seconds = |output: String| output.trim().parse::<i64>().map_err(|e| e.to_string());
        let now = seconds(run("date", &["+%s"])?)?;
        let environment = variables(&library()?, &offset_file(self.members, member));
        let mut arguments: Vec<String> =
            environment.iter().map(|(n, v)| format!("{n}={v}")).collect();
        arguments.extend(["date".to_owned(), "+%s".to_owned()]);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let member_time = seconds(run("env", &arguments)?)?;
        match (member_time - now).abs() >= JUMP_SECONDS - 5 {
            true => Ok(format!("its clock is {} s off", member_time - now)),
            false => Err(format!("its clock is only {} s off", member_time - now)),
        }
    }

    pub(super) fn reset_clock(&self, member: usize) -> Result<String, String> {
        let file = offset_file(self.members, member);
        std::fs::write(file, "+0").map_err(|e| e.to_string())?;
        Ok(format!("the clock of {member} is right"))
    }
}

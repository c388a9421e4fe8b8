//! Reads and writes the files of `init`, most of which are secret.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use super::Result;
use super::plan::Plan;
use holdfast_base::vfs::read_key_file;
use holdfast_common::text::decode;

pub fn read_if_present(path: &Path) -> Result<Option<String>> {
    let bytes = match read_key_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(at(path))?,
    };
    let text = decode(&bytes).map_err(|problem| format!("{}: {problem}", path.display()))?;
    Ok(Some(text.to_owned()))
}

pub fn create_folder(folder: &Path) -> Result {
    Ok(DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(at(folder))?)
}

/// Writes into the folder of a member of `plan`.
pub fn write_files(
    plan: &Plan,
    folder: &Path,
    files: impl IntoIterator<Item = (&'static str, String)>,
) -> Result {
    create_folder(folder)?;
    if !plan.is_compose {
        return files.into_iter().try_for_each(|(name, text)| write(&folder.join(name), &text));
    }
    // The container can add its mark of a founded cluster, but cannot replace these files. See `compose.rs`.
    fs::set_permissions(folder, Permissions::from_mode(0o1777)).map_err(at(folder))?;
    files.into_iter().try_for_each(|(name, text)| write_with_mode(&folder.join(name), &text, 0o644))
}

/// Replaces a file in one step, because a member may be reading it. Only certificates are readable by others.
pub fn write(path: &Path, text: &str) -> Result {
    write_with_mode(
        path,
        text,
        if path.extension() == Some("crt".as_ref()) { 0o644 } else { 0o600 },
    )
}

fn write_with_mode(path: &Path, text: &str, mode: u32) -> Result {
    let draft = path.with_extension("new");
    // An interrupted run may have left it. It is created anew, so that it has the right mode and is no link.
    if draft.symlink_metadata().is_ok() {
        fs::remove_file(&draft).map_err(at(&draft))?;
    }
    let written = File::options().write(true).create_new(true).mode(mode).open(&draft).and_then(
        |mut file| {
            // A container's member may own the file.
            let before = fs::metadata(path).ok().filter(|_| rustix::process::geteuid().is_root());
            before.map_or(Ok(()), |it| {
                std::os::unix::fs::fchown(&file, Some(it.uid()), Some(it.gid()))
            })?;
            // Whatever the umask is.
            file.set_permissions(Permissions::from_mode(mode))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&draft, path)
        },
    );
    Ok(written.map_err(at(&draft))?)
}

pub fn lock(folder: &Path) -> Result<File> {
    let file = File::open(folder).map_err(at(folder))?;
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => {
            Err(format!("another `holdfast` command is writing {}", folder.display()).into())
        }
        // Some network file systems cannot lock a directory.
        _ => Ok(file),
    }
}

pub fn at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_draft_of_an_interrupted_run_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("admin.env");
        fs::write(file.with_extension("new"), "half").unwrap();
        write(&file, "whole").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "whole");
        assert_eq!(file.metadata().unwrap().mode() & 0o077, 0);
    }
}

//! Merges flags, variables and the configuration file. Earlier sources take precedence:
//!
//! ```text
//! no file                          flags, variables
//! a portable file, as from `init`  flags, the file, variables
//! any other file                   only the file, as in etcd
//! ```
//!
//! Two settings apply beside any file: holding the cluster version, because a risen version cannot be lowered, and the pause of a
//! restore, which belongs to one command. [`ignored`] reports what has no effect.

use std::ffi::OsString;

use super::file::{self, ParsedFile};
use super::ignored::{self, Ignored};
use super::{ConfigError, ServerArgs, flags};

impl ServerArgs {
    /// Adds the settings of the environment and of the file to those of the command line.
    pub(super) fn merge_sources(
        &mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Ignored, ConfigError> {
        let command_line = self.clone();
        let environment = self.without_carriage_returns(Vec::from_iter(environment));
        self.fill_from(environment.clone())?;
        let hold = self
            .text(&flags::HOLD_VERSION)
            .map(|text| (text.to_owned(), self.get(flags::HOLD_VERSION)));
        let path = self.get(flags::CONFIG_FILE)?;
        let file =
            path.map(|path| self.merge_file(path, &command_line, &environment)).transpose()?;
        let mut warnings = file.as_ref().map(|it| it.warnings.clone()).unwrap_or_default();
        let mut used = self.given.clone();
        if let Some((text, holds)) =
            hold.filter(|(text, _)| Some(&**text) != self.text(&flags::HOLD_VERSION))
        {
            if holds.is_err() {
                let text = "HOLDFAST_HOLD_VERSION or its flag is neither true nor false, and counts as true";
                warnings.push(text.to_owned());
            }
            if holds != Ok(false) {
                self.given.insert(flags::HOLD_VERSION.name(), "true".to_owned());
                used.insert(flags::HOLD_VERSION.name(), text);
            }
        }
        let replaced_by_file = file.as_ref().map(|file| match file.folder {
            Some(_) => "--config-file has another value; change it in that file",
            None => "--config-file replaces all flags and variables; set it in that file",
        });
        let mut ignored = ignored::find(&command_line.given, &environment, &used, replaced_by_file);
        warnings.append(&mut ignored.warnings);
        if let Some(file) = &file {
            ignored.add_from_file(file, &used);
        }
        ignored.warnings.extend(warnings);
        // As in etcd, an empty value of these counts as unset.
        for flag in
            [flags::DISCOVERY, flags::TLS].into_iter().flatten().chain([&flags::LOG_FORMAT.spec])
        {
            self.given.retain(|name, text| *name != flag.name || !text.is_empty());
        }
        Ok(ignored)
    }

    /// Replaces the settings by those that apply with the file at `path`.
    fn merge_file(
        &mut self,
        path: String,
        command_line: &ServerArgs,
        environment: &[(OsString, OsString)],
    ) -> Result<ParsedFile, ConfigError> {
        let file = file::read(&path)?;
        let pause = self.given.remove_entry(flags::RESTORE_PAUSE.name());
        *self = if file.folder.is_some() { command_line.clone() } else { ServerArgs::default() };
        self.fill_from(file.settings.clone())?;
        if let Some(folder) = &file.folder {
            self.fill_from(environment.to_vec())?;
            let data_dir = self.given.entry(flags::DATA_DIR.name());
            data_dir.or_insert_with(|| folder.join("data").display().to_string());
            self.folder = Some(folder.clone());
        }
        self.given.extend(pause);
        self.given.insert(flags::CONFIG_FILE.name(), path);
        Ok(file)
    }

    /// Removes what a shell leaves of the line ends of an env file with CRLF, except where a member may have run with
    /// it: in a path that exists, and in the token from which its ids derive.
    fn without_carriage_returns(
        &self,
        mut environment: Vec<(OsString, OsString)>,
    ) -> Vec<(OsString, OsString)> {
        let stripped = |value: &OsString| value.to_str()?.strip_suffix('\r').map(OsString::from);
        // No member has run with a carriage return in its name.
        let name = environment
            .iter()
            .find(|(name, _)| name == "ETCD_NAME" && self.text(&flags::NAME).is_none());
        let keeps_token = name.is_none_or(|(_, value)| stripped(value).is_none());
        for (name, value) in &mut environment {
            if let Some(clean) = stripped(value)
                && !(keeps_token && name == "ETCD_INITIAL_CLUSTER_TOKEN")
                && !std::path::Path::new(value).exists()
            {
                *value = clean;
            }
        }
        environment
    }
}

//! `--config-file`: settings in a YAML file.
//!
//! As in etcd, a configuration file replaces all flags and environment variables. Its keys are the names of
//! flags. So the file is read like an environment that contains only its settings, with the same rules and
//! error messages.
//!
//! `holdfast init` writes `holdfast-portable: true` into its files. Their paths are then relative to the file, flags
//! take precedence over them, and variables set what they leave open, such as the data directory of a container.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use holdfast_common::secrets::{is_evident_path, shown_path};

use super::ConfigError;
use super::args::{self, variable};
use super::flag::Spec;
use super::value::{switch, whole_number};
use super::yaml::{self, Yaml};
use holdfast_base::types::text::escaped;
use holdfast_common::text::decode;

/// The settings of one member take a few kilobytes.
const MAX_BYTES: usize = 1 << 20;
/// The longest flag or variable that Linux passes to a program. Some lists are checked in quadratic time.
const MAX_VALUE_BYTES: usize = 128 << 10;

/// Sections of etcd's file, and the prefix of the corresponding flags.
const SECTIONS: [(&str, &str); 7] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
    ("discovery-config", "discovery-"),
    // Nested in the section above or in each other.
    ("discovery-client", "discovery-"),
    ("discovery-secure", "discovery-"),
    ("discovery-auth", "discovery-"),
];

/// The contents of a file.
#[derive(Debug, Default)]
pub(super) struct ParsedFile {
    /// The settings as environment variables.
    pub settings: Vec<(OsString, OsString)>,
    /// The keys that name no flag, with their values.
    pub unknown: Vec<(String, String)>,
    /// The settings that a repeated key has replaced, and those of later documents, as in `settings`.
    pub dropped: Vec<(OsString, OsString)>,
    /// The other parts of the file that have no effect.
    pub warnings: Vec<String>,
    /// The folder of a portable file.
    pub folder: Option<PathBuf>,
}

/// # Errors
///
/// If the file cannot be read or parsed, or if a section has an unknown key. That key may ask for a protection
/// that would be missing.
pub(super) fn read(path: &str) -> Result<ParsedFile, ConfigError> {
    let failed = |problem: String| ConfigError::File {
        path: escaped(shown_path(Path::new(path)).as_bytes()),
        problem: escaped(problem.as_bytes()),
    };
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| failed(error.to_string()))?;
    if bytes.len() > MAX_BYTES {
        return Err(failed(format!(
            "it is larger than {MAX_BYTES} bytes; keep only the settings in it"
        )));
    }
    let mut parsed = decode(&bytes).and_then(parse).map_err(failed)?;
    if let Some(folder) = &mut parsed.folder {
        folder.extend(Path::new(path).parent());
        for (name, value) in &mut parsed.settings {
            let (name, joined) = (name.to_string_lossy(), folder.join(&value));
            // With the folder before it, a password would pass for a path, and be shown in the error.
            let is_path = is_evident_path(Path::new(value)) || joined.exists();
            if name.ends_with("_DIR") || name.ends_with("_FILE") && is_path {
                *value = joined.into();
            }
        }
    }
    Ok(parsed)
}

fn parse(text: &str) -> Result<ParsedFile, String> {
    let mut parsed = ParsedFile::default();
    let mut documents = yaml::documents(text)?.into_iter().filter(|document| !document.is_empty());
    match documents.next() {
        None => {}
        Some(Yaml::Map(entries)) => parsed.parse_entries(None, &entries)?,
        Some(_) => {
            return Err("it is not a list of settings; write each as `name: value`".to_owned());
        }
    }
    let later = Vec::from_iter(documents);
    for document in &later {
        let Yaml::Map(entries) = document else { continue };
        for (key, value) in entries {
            if let Yaml::Text(key) = key {
                parsed.drop_entry(None, key, value);
            }
        }
    }
    if !later.is_empty() {
        let warning = "--config-file has several documents, and as in etcd only the first counts; remove the `---` between them";
        parsed.warnings.push(warning.to_owned());
    }
    Ok(parsed)
}

impl ParsedFile {
    /// As in etcd, a repeated key replaces the earlier one, also if it is a whole section.
    fn parse_entries(
        &mut self,
        section: Option<&str>,
        entries: &[(Yaml, Yaml)],
    ) -> Result<(), String> {
        let mut last = BTreeMap::new();
        for (position, (key, value)) in entries.iter().enumerate() {
            let Yaml::Text(key) = key else {
                return Err(
                    "a setting's name is not text; write each setting as `name: value`".into()
                );
            };
            if let Some((_, replaced)) = last.insert(key, (position, value)) {
                self.drop_entry(section, key, replaced);
                let warning =
                    format!("--config-file has {key} more than once; the last one counts");
                self.warnings.push(warning);
            }
        }
        // Different keys can name one flag. Then the order decides, too.
        let mut last = Vec::from_iter(last);
        last.sort_unstable_by_key(|(_, (position, _))| *position);
        last.into_iter().try_for_each(|(key, (_, value))| self.parse_entry(section, key, value))
    }

    fn drop_entry(&mut self, section: Option<&str>, key: &str, value: &Yaml) {
        let mut entry = ParsedFile::default();
        // As in etcd, a part without effect may be malformed. What precedes the fault still shows its purpose.
        _ = entry.parse_entry(section, key, value);
        self.dropped.extend(entry.settings);
    }

    fn parse_entry(
        &mut self,
        section: Option<&str>,
        given: &str,
        value: &Yaml,
    ) -> Result<(), String> {
        // etcd's parser ignores case.
        let key = given.trim().to_ascii_lowercase().replace('_', "-");
        if key == "holdfast-portable" {
            let flag = Spec::new("holdfast-portable", None);
            let is_on = flag_value(&flag, value).map_or(Ok(false), |text| switch(&flag, &text));
            self.folder = is_on.map_err(|error| error.to_string())?.then(PathBuf::new);
            return Ok(());
        }
        let is_nested = section.is_some_and(|section| section.starts_with("discovery-"))
            && ["client", "secure", "auth"].contains(&key.as_str());
        let key = if is_nested { format!("discovery-{key}") } else { key };
        if let Some((section, _)) = SECTIONS.iter().find(|(name, _)| *name == key) {
            return match value {
                Yaml::Map(entries) => self.parse_entries(Some(section), entries),
                _ if value.is_empty() => Ok(()),
                _ => Err(format!("{given} is a section; write its settings below it, indented")),
            };
        }
        let special =
            section.and_then(|section| args::all().find(|it| it.key == Some((section, &key))));
        let prefix = SECTIONS.iter().find(|(name, _)| section == Some(*name)).map_or("", |it| it.1);
        let name = special.map_or_else(|| format!("{prefix}{key}"), |it| it.name.to_owned());
        let Some(flag) = args::named(&name) else {
            if let Some(section) = section.filter(|_| !value.is_empty()) {
                return Err(format!("{section} has no setting {given:?}; correct or remove it"));
            }
            let text = flag_value(&Spec::new("", None), value);
            self.unknown.push((given.to_owned(), text.unwrap_or_default()));
            return Ok(());
        };
        // A name without a value has no effect. etcd's sample file contains many.
        if !value.is_empty() {
            let text = flag_value(flag, value)
                .ok_or_else(|| format!("{given} does not have a plain value"))?;
            if text.len() > MAX_VALUE_BYTES {
                return Err(format!("{given} is longer than {MAX_VALUE_BYTES} bytes; shorten it"));
            }
            self.settings.push((variable(&name).into(), text.into()));
        }
        Ok(())
    }
}

fn flag_value(flag: &Spec, value: &Yaml) -> Option<String> {
    match value {
        Yaml::Text(text) => {
            let ns = whole_number(text).filter(|_| flag.has_nanoseconds_in_file);
            Some(ns.map_or_else(|| text.clone(), |ns| format!("{ns}ns")))
        }
        Yaml::List(items) => {
            let texts = items.iter().filter(|item| !item.is_empty()).map(|item| match item {
                Yaml::Text(text) => Some(text.as_str()),
                _ => None,
            });
            Some(texts.collect::<Option<Vec<_>>>()?.join(","))
        }
        Yaml::Null | Yaml::Map(_) => None,
    }
}

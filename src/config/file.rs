//! `--config-file`: settings in a YAML file.
//!
//! As in etcd, a configuration file replaces all flags and environment variables. Its keys are the names of
//! flags. So the file is read like an environment that contains only its settings, with the same rules and
//! error messages.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Read as _;

use yaml_rust2::{Yaml, YamlLoader};

use super::ConfigError;
use super::args::{flag, flag_names, variable};
use super::value::whole_number;

/// The settings of one member take a few kilobytes.
const MAX_BYTES: usize = 1 << 20;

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

/// Keys whose flag is not the section's prefix plus the key, as (section, key, flag).
const IRREGULAR_KEYS: [(&str, &str, &str); 6] = [
    ("client-transport-security", "allowed-cn", flag::CLIENT_CERT_ALLOWED_CN),
    ("client-transport-security", "allowed-hostname", flag::CLIENT_CERT_ALLOWED_HOSTNAME),
    ("client-transport-security", "skip-client-san-verification", flag::SKIP_SAN),
    ("peer-transport-security", "allowed-cn", flag::PEER_CERT_ALLOWED_CN),
    ("peer-transport-security", "allowed-hostname", flag::PEER_CERT_ALLOWED_HOSTNAME),
    ("discovery-auth", "username", "discovery-user"),
];

/// etcd's file contains these durations as nanoseconds without a unit.
const DURATIONS: [&str; 6] = [
    flag::DISCOVERY_DIAL_TIMEOUT,
    flag::DISCOVERY_REQUEST_TIMEOUT,
    flag::PROGRESS_INTERVAL,
    flag::KEEPALIVE_INTERVAL,
    flag::KEEPALIVE_TIMEOUT,
    flag::WARNING_APPLY_DURATION,
];

/// The contents of a file.
#[derive(Debug, Default)]
pub(super) struct ParsedFile {
    /// The settings as environment variables.
    pub settings: Vec<(OsString, OsString)>,
    /// Unknown keys outside the sections about security.
    pub unknown: Vec<String>,
}

/// # Errors
///
/// If the file cannot be read or parsed, or if a section has an unknown key. That key may ask for a protection
/// that would be missing.
pub(super) fn read(path: &str) -> Result<ParsedFile, ConfigError> {
    let failed = |problem: String| ConfigError::File { path: path.to_owned(), problem };
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| failed(error.to_string()))?;
    if bytes.len() > MAX_BYTES {
        return Err(failed(format!("it is larger than {MAX_BYTES} bytes")));
    }
    decode(&bytes).and_then(|text| parse_yaml(&text)).map_err(failed)
}

/// Decodes UTF-8 or UTF-16, with or without a byte order mark, because editors save both.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks(2).map(|pair| match pair {
            [one, two] => unit([*one, *two]),
            // An incomplete character: the file is truncated.
            _ => 0xD800,
        });
        char::decode_utf16(units).collect::<Result<String, _>>().map_err(|_| ())
    };
    let text = match bytes {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, first, ..] if *first != 0 => utf16(bytes, u16::from_be_bytes),
        _ => {
            let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
            match std::str::from_utf8(bytes) {
                Ok(text) => Ok(text.to_owned()),
                Err(error) => {
                    let before = &bytes[..error.valid_up_to()];
                    let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
                    return Err(format!("line {line} is not in UTF-8; save the file in UTF-8"));
                }
            }
        }
    };
    text.map_err(|()| "it is damaged UTF-16; save the file in UTF-8".to_owned())
}

fn parse_yaml(text: &str) -> Result<ParsedFile, String> {
    let documents = YamlLoader::load_from_str(&normalize_separators(text)).map_err(|error| {
        let is_tabbed = |line: &str| line.trim_start_matches(' ').starts_with('\t');
        match text.lines().position(is_tabbed) {
            Some(line) => format!("line {} is indented with a tab; use spaces", line + 1),
            None => error.to_string(),
        }
    })?;
    let settings = match documents.as_slice() {
        [] | [Yaml::Null] => return Ok(ParsedFile::default()),
        [Yaml::Hash(settings)] => settings,
        _ => return Err("it is not a list of settings; write each as `name: value`".to_owned()),
    };
    let mut parser = Parser { known: flag_names(), parsed: ParsedFile::default() };
    for (key, value) in settings {
        parser.parse_entry(None, key, value)?;
    }
    Ok(parser.parsed)
}

/// Replaces a tab or a no-break space between a name and its value by a space, which the parser requires. YAML
/// allows the tab, and the no-break space comes from copied web pages and looks like a space.
fn normalize_separators(text: &str) -> String {
    let is_name = |part: &str| {
        part.trim_start().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let lines = text.split_inclusive('\n').map(|line| match line.split_once(':') {
        Some((name, value)) if is_name(name) && value.starts_with(['\t', '\u{A0}']) => {
            format!("{name}: {}", value.trim_start_matches(['\t', '\u{A0}']))
        }
        _ => line.to_owned(),
    });
    lines.collect()
}

struct Parser {
    known: BTreeSet<String>,
    parsed: ParsedFile,
}

impl Parser {
    fn parse_entry(
        &mut self,
        section: Option<&str>,
        key: &Yaml,
        value: &Yaml,
    ) -> Result<(), String> {
        let given = key
            .as_str()
            .ok_or("a setting's name is not text; write each setting as `name: value`")?;
        // etcd's parser ignores case.
        let key = given.trim().to_ascii_lowercase().replace('_', "-");
        let is_nested = section.is_some_and(|section| section.starts_with("discovery-"))
            && ["client", "secure", "auth"].contains(&key.as_str());
        let key = if is_nested { format!("discovery-{key}") } else { key };
        if let Some((section, _)) = SECTIONS.iter().find(|(name, _)| *name == key) {
            return match value {
                Yaml::Null => Ok(()),
                Yaml::Hash(inner) => inner
                    .iter()
                    .try_for_each(|(key, value)| self.parse_entry(Some(*section), key, value)),
                _ => Err(format!("{given} is a section; write its settings below it, indented")),
            };
        }
        let special =
            IRREGULAR_KEYS.iter().find(|(of, name, _)| section == Some(*of) && key == *name);
        let prefix = SECTIONS.iter().find(|(name, _)| section == Some(*name)).map_or("", |it| it.1);
        let name = special.map_or_else(|| format!("{prefix}{key}"), |it| it.2.to_owned());
        if !self.known.contains(&name) {
            if let Some(section) = section {
                return Err(format!("{section} has no setting {given:?}; correct or remove it"));
            }
            self.parsed.unknown.push(given.to_owned());
            return Ok(());
        }
        // A name without a value has no effect. etcd's sample file contains many.
        if !value.is_null() {
            let text = flag_value(&name, value)
                .ok_or_else(|| format!("{given} does not have a plain value"))?;
            self.parsed.settings.push((variable(&name).into(), text.into()));
        }
        Ok(())
    }
}

fn flag_value(name: &str, value: &Yaml) -> Option<String> {
    if let Yaml::Array(values) = value {
        let values: Option<Vec<String>> = values.iter().map(scalar).collect();
        return values.map(|values| values.join(","));
    }
    let text = scalar(value)?;
    let is_duration = DURATIONS.iter().any(|known| name.ends_with(known));
    Some(match whole_number(&text) {
        Some(ns) if is_duration => format!("{ns}ns"),
        _ => text,
    })
}

fn scalar(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(switch) => Some(switch.to_string()),
        _ => None,
    }
}

//! Changes single settings of a `holdfast.yaml`, and keeps all else that the operator has written there.

use std::ops::Range;

use holdfast_server::config::go_duration;

pub const ROOT_PASSWORD_HASH: &str = "holdfast-root-password-hash";
const DEFAULT_SESSION_TTL: &str = "holdfast-default-session-ttl";
const MEMBERS: &str = "initial-cluster";
const STATE: &str = "initial-cluster-state";

/// The lines of a file.
pub struct Settings(Vec<String>);

impl Settings {
    /// # Errors
    ///
    /// If the file has lost the form that `init` wrote, so that a change of lines might have no effect.
    pub fn parse(text: &str) -> Result<Settings, String> {
        let settings = Settings(text.lines().map(str::to_owned).collect());
        if settings.find(MEMBERS).is_empty() {
            return Err(format!("no line begins with `{MEMBERS}:`"));
        }
        Ok(settings)
    }

    pub fn text(&self) -> String {
        self.0.join("\n") + "\n"
    }

    /// The value of `key`, if it is one word in the line of its key.
    pub fn get(&self, key: &str) -> Option<&str> {
        let lines = self.find(key).pop()?;
        let (_, rest) = self.0[lines.start].split_once(':')?;
        Some(rest.split_whitespace().next()?.trim_matches(['\'', '"']))
    }

    /// The default TTL of sessions, if the file has one.
    pub fn default_session_ttl(&self) -> Option<String> {
        self.get(DEFAULT_SESSION_TTL).filter(|it| go_duration(it).is_some()).map(str::to_owned)
    }

    /// Changes `key` wherever the file has it. `value` must have no quote.
    pub fn replace(&mut self, key: &str, value: &str) {
        for lines in self.find(key).into_iter().rev() {
            self.0.splice(lines, [format!("{key}: '{value}'")]);
        }
    }

    /// With this setting, a member without data joins its cluster or fails.
    pub fn forbid_founding(&mut self) {
        for lines in self.find(STATE).into_iter().rev() {
            self.0.drain(lines);
        }
        // The end of the file may belong to another document, which a member ignores.
        let after_members = self.find(MEMBERS)[0].end;
        self.0.insert(after_members, format!("{STATE}: existing"));
    }

    /// The lines of each occurrence of `key` at the top level, in any spelling that a member accepts.
    fn find(&self, key: &str) -> Vec<Range<usize>> {
        let has_key = |line: &str| {
            line.split_once(':').is_some_and(|(written, _)| {
                let written = written.trim_end().trim_matches(['\'', '"']);
                written.replace('_', "-").eq_ignore_ascii_case(key)
            })
        };
        let starts = (0..self.0.len()).filter(|&at| has_key(&self.0[at]));
        starts.map(|start| start..self.end_of_value(start)).collect()
    }

    fn end_of_value(&self, start: usize) -> usize {
        let mut end = start + 1;
        for (at, line) in self.0.iter().enumerate().skip(start + 1) {
            if line.trim().is_empty() || line.trim_start().starts_with('#') {
                continue;
            }
            if !line.starts_with([' ', ']']) && !line.starts_with("- ") {
                break;
            }
            end = at + 1;
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_replaced_in_any_form_and_the_rest_is_kept() {
        let rest = "# mine\ninitial-cluster-token: t\nsection:\n  initial-cluster: x\n---\n";
        for written in [
            "initial-cluster: 'a=1'\n",
            "initial-cluster-state: new\r\n\"Initial_Cluster\" : a=1\r\n",
            "initial-cluster: >-\n  a=1,\n\n  b=2\ninitial-cluster-state: existing\n",
            "initial-cluster:\n- a=1\n# b\n- b=2\n",
            "initial-cluster: [\n  a=1\n]\n",
        ] {
            let mut settings = Settings::parse(&format!("{written}{rest}")).unwrap();
            settings.replace(MEMBERS, "c=3");
            settings.forbid_founding();
            let expected =
                format!("initial-cluster: 'c=3'\ninitial-cluster-state: existing\n{rest}");
            assert_eq!(settings.text(), expected, "{written}");
        }
    }

    #[test]
    fn a_file_of_another_form_is_refused() {
        assert!(Settings::parse("{\n  \"initial-cluster\": \"a=1\"\n}").is_err());
    }
}

//! What the declaration of a flag consists of. [`flags`](super::flags) has the declarations.

use clap::{Arg, ArgAction};

use super::{ConfigError, value};

/// Everything about a flag but its type.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spec {
    pub name: &'static str,
    /// The name in etcd 3.5, which begins with `experimental-`.
    pub old_name: Option<&'static str>,
    /// `None` for a switch, which means `true` without a value.
    pub value_name: Option<&'static str>,
    /// As a user would write it. Empty if the flag has none, or if the help describes it.
    pub default: &'static str,
    /// Empty for a flag that the help hides.
    pub help: &'static str,
    pub heading: Option<&'static str>,
    /// Its section and key in etcd's file, if they do not follow from the name.
    pub key: Option<(&'static str, &'static str)>,
    /// Whether etcd's file has this duration as a number of nanoseconds.
    pub has_nanoseconds_in_file: bool,
}

impl Spec {
    pub const fn new(name: &'static str, value_name: Option<&'static str>) -> Spec {
        let (old_name, heading, key) = (None, None, None);
        Spec {
            name,
            old_name,
            value_name,
            default: "",
            help: "",
            heading,
            key,
            has_nanoseconds_in_file: false,
        }
    }

    /// Its name, and then any old one.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        [self.name].into_iter().chain(self.old_name)
    }

    /// Every value stays text. So errors read the same for all sources, and a variable cannot break another command.
    pub(super) fn arg(&self) -> Arg {
        let help = match self.default {
            "" => self.help.trim().to_owned(),
            default => format!("{} [default: {default}]", self.help.trim()),
        };
        let arg = Arg::new(self.name).long(self.name).aliases(self.old_name).action(ArgAction::Set);
        let arg = arg.help(help).help_heading(self.heading).hide(self.help.is_empty());
        match self.value_name {
            Some(name) => arg.value_name(name).allow_negative_numbers(true),
            None => arg
                .value_name("BOOL")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true"),
        }
    }
}

/// A flag whose value is a `T`.
pub(crate) struct Flag<T> {
    pub spec: Spec,
    pub(super) parse: Parse<T>,
}

type Parse<T> = fn(&Spec, &str) -> Result<T, ConfigError>;

impl Flag<bool> {
    pub(super) const fn switch(name: &'static str) -> Flag<bool> {
        Flag { spec: Spec::new(name, None), parse: value::switch }
    }
}

impl<T> Flag<T> {
    pub(super) const fn new(
        name: &'static str,
        value_name: &'static str,
        parse: Parse<T>,
    ) -> Flag<T> {
        Flag { spec: Spec::new(name, Some(value_name)), parse }
    }

    pub(super) const fn default(mut self, default: &'static str) -> Flag<T> {
        self.spec.default = default;
        self
    }

    pub(super) const fn formerly(mut self, name: &'static str) -> Flag<T> {
        self.spec.old_name = Some(name);
        self
    }

    pub(super) const fn key(mut self, section: &'static str, key: &'static str) -> Flag<T> {
        self.spec.key = Some((section, key));
        self
    }

    pub(super) const fn nanoseconds_in_file(mut self) -> Flag<T> {
        self.spec.has_nanoseconds_in_file = true;
        self
    }

    pub const fn name(&self) -> &'static str {
        self.spec.name
    }
}

/// Declares each flag as a constant, with its comment as its help, and the list of them all under a heading of the help.
macro_rules! flags {
    ($list:ident, $heading:expr => $($(#[doc = $help:literal])+ $flag:ident: $type:ty = $declared:expr;)+) => {
        $(pub(crate) const $flag: Flag<$type> = {
            let mut flag: Flag<$type> = $declared;
            (flag.spec.help, flag.spec.heading) = (concat!($($help),+), $heading);
            flag
        };)+
        pub(super) const $list: &[Spec] = &[$($flag.spec),+];
    };
}
pub(super) use flags;

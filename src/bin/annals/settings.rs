//! The settings of a topic as options of the tool. They are made from the library's table.

use super::values::{parse_bytes, parse_duration, show_duration, show_exact_bytes};
use annals::{Retention, SettingKind, TopicOptions, TopicSetting};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgMatches, Args, FromArgMatches};
use serde_json::Value;
use std::time::Duration;

#[derive(Args, Debug)]
pub struct Settings {
    /// How long records are kept: forever, an age (7d), a size for each partition (10GiB), or both
    /// (7d,10GiB) [new topic: forever].
    #[arg(long, value_name = "WHAT", value_parser = parse_retention)]
    pub retention: Option<Retention>,
    #[command(flatten)]
    given: Given,
}

impl Settings {
    /// The options, with the settings that were given.
    pub fn apply(&self, old: TopicOptions) -> TopicOptions {
        let mut new = old.retention(self.retention.unwrap_or(old.retention));
        for (setting, value) in &self.given.0 {
            setting.set(&mut new, value).expect("`parse` has tried it");
        }
        new
    }
}

/// The values on the command line, for the settings that have an option of their own.
#[derive(Debug)]
struct Given(Vec<(&'static TopicSetting, Value)>);

impl Args for Given {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(with_options().map(|(option, setting)| argument(option, setting)))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |(option, setting)| Some((setting, matches.get_one::<Value>(option)?.clone()));
        Ok(Self(with_options().filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

fn with_options() -> impl Iterator<Item = (&'static str, &'static TopicSetting)> {
    let all = TopicSetting::ALL.iter();
    all.filter_map(|setting| Some((setting.option?, setting)))
}

fn argument(option: &'static str, setting: &'static TopicSetting) -> Arg {
    let limits = [*setting.range.start(), *setting.range.end()];
    let [least, most] = limits.map(|limit| show(setting, &limit.into()));
    let limits = match limits {
        [0, u64::MAX] => String::new(),
        [_, u64::MAX] => format!(" [at least {least}]"),
        _ => format!(" [{least} to {most}]"),
    };
    let default = show(setting, &setting.effective(&TopicOptions::new()));
    let help = format!("{}{limits} [new topic: {default}]", setting.meaning);
    let argument = Arg::new(option).long(option).help(help);
    let parse = move |text: &str| parse(setting, text);
    let value_name = match setting.kind {
        SettingKind::Count => "N",
        SettingKind::Bytes => "SIZE",
        SettingKind::Millis => "AGE",
        SettingKind::Percent => "PERCENT",
        SettingKind::Choice(choices) => {
            let words = setting.unset.iter().chain(choices);
            let words = PossibleValuesParser::new(words);
            let parser = words.try_map(move |word| parse(&word));
            return argument.value_name("WHAT").value_parser(parser);
        }
    };
    argument.value_name(value_name).value_parser(parse)
}

/// Converts the text of an option to the stored value.
fn parse(setting: &TopicSetting, text: &str) -> Result<Value, String> {
    // A derived setting gets its default if it has no value, which is not what the word says.
    let unset = setting.unset.filter(|_| setting.derived.is_none());
    let value = match setting.kind {
        _ if unset == Some(text) => Ok(Value::Null),
        SettingKind::Choice(_) => Ok(text.into()),
        SettingKind::Bytes => parse_bytes(text).map(Value::from),
        SettingKind::Millis => parse_duration(text)
            .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).into()),
        SettingKind::Count | SettingKind::Percent => {
            (text.parse::<u64>().map(Value::from)).map_err(|_| "expected a whole number".to_owned())
        }
    };
    let value = value.map_err(|expected| match unset {
        Some(word) => format!("{expected}, or {word}"),
        None => expected,
    })?;
    match setting.set(&mut TopicOptions::new(), &value) {
        Some(()) => Ok(value),
        None => Err("this is too large".to_owned()),
    }
}

/// Reads `forever`, an age, a size, or both.
fn parse_retention(text: &str) -> Result<Retention, String> {
    if text == "forever" {
        return Ok(Retention::Forever);
    }
    if let Some((age, size)) = text.split_once(',') {
        return Ok(Retention::AgeOrBytes(
            parse_duration(age.trim())?,
            parse_bytes(size.trim())?,
        ));
    }
    if text.parse::<f64>().is_ok() {
        return Err("this can be an age or a size: write for example 30d or 30GiB".to_owned());
    }
    // A user who means months would get megabytes, and lose nearly all records.
    if text.ends_with('M') {
        return Err("this can be an age or a size: write for example 180d or 6MiB".to_owned());
    }
    let retention = match (parse_duration(text), parse_bytes(text)) {
        (Ok(_), Ok(_)) => {
            return Err(
                "this can be an age or a size: write for example 500min or 500MiB".to_owned(),
            );
        }
        (Ok(age), _) => Ok(Retention::Age(age)),
        (_, size) => size.map(Retention::Bytes),
    };
    retention
        .map_err(|_| "expected forever, an age (7d), a size (10GiB), or both (7d,10GiB)".to_owned())
}

fn show(setting: &TopicSetting, value: &Value) -> String {
    match (value.as_u64(), setting.kind) {
        (Some(bytes), SettingKind::Bytes) => show_exact_bytes(bytes),
        (Some(millis), SettingKind::Millis) => show_duration(Duration::from_millis(millis)),
        (Some(number), _) => number.to_string(),
        (None, _) => value.as_str().or(setting.unset).unwrap_or("-").to_owned(),
    }
}

/// The stored name of each setting, with the value that applies.
pub fn effective(options: TopicOptions) -> impl Iterator<Item = (&'static str, Value)> {
    let all = TopicSetting::ALL.iter();
    all.map(move |setting| (setting.name, setting.effective(&options)))
}

/// The name of each option, with the text of the value that applies.
pub fn describe(options: TopicOptions) -> impl Iterator<Item = (&'static str, String)> {
    let rules = [
        options.retention.age().map(show_duration),
        options.retention.bytes().map(show_exact_bytes),
    ];
    let retention = rules
        .into_iter()
        .flatten()
        .reduce(|all, rule| all + ", " + &rule);
    let own = with_options().map(move |(option, it)| (option, show(it, &it.effective(&options))));
    own.chain([("retention", retention.unwrap_or_else(|| "forever".into()))])
}

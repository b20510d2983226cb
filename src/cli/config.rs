//! `callring config check FILE`, `callring config show` and `callring config example`.

use crate::admin::api::SettingsResponse;
use crate::config::{
    Config, EXAMPLE, Embedded, Env, Flags, ListedConfig, Setting, first_of, without_secrets,
};
use crate::service::{Settings, check_startup, read};
use serde_json::Value;

use super::{Failure, Outcome, Query, examples, fail_with_all, on_runtime, output};

/// `callring config`
#[derive(Debug, clap::Subcommand)]
pub(super) enum ConfigCommand {
    /// Check that a node can start on this machine with a configuration file
    #[command(after_help = examples::CONFIG_CHECK)]
    Check {
        /// The file, or - for stdin
        file: String,
        /// Check only the file itself, not the files and addresses that it names
        #[arg(long)]
        syntax_only: bool,
    },
    /// Print the effective settings and the source of each
    #[command(after_help = examples::CONFIG_SHOW)]
    Show(Box<ShowArgs>),
    /// Print a commented example with every setting
    #[command(after_help = examples::CONFIG_EXAMPLE)]
    Example,
}

/// `callring config show`
#[derive(Debug, clap::Args)]
pub(super) struct ShowArgs {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    query: Query,
}

pub(super) fn run(command: &ConfigCommand, env: &Env, embedded: Option<&Embedded>) -> Outcome {
    match command {
        ConfigCommand::Show(args) => show(args, env, embedded),
        ConfigCommand::Example => example(embedded),
        ConfigCommand::Check { file, syntax_only } => check(file, *syntax_only, env, embedded),
    }
}

fn example(embedded: Option<&Embedded>) -> Outcome {
    if let Some(embedded) = embedded {
        let tables = Embedded::BUILTIN_TABLES.join(", ");
        output::note(&format!(
            "these tables do not apply to this program: {tables}"
        ));
        if let Some(name) = embedded.table_name() {
            output::note(&format!(
                "the example lacks the program's own table [{name}]"
            ));
        }
    }
    output::result(EXAMPLE)
}

fn check(file: &str, syntax_only: bool, env: &Env, embedded: Option<&Embedded>) -> Outcome {
    let text = read(file)?;
    let given = Some((file, &*text));
    let loaded = Config::load_listed(given, &Env::default(), &Flags::default(), embedded);
    let (warnings, errors) = match loaded.map(|listed| listed.config) {
        Ok(config) if syntax_only => (config.warnings, Vec::new()),
        Ok(mut config) => {
            let built = on_runtime(async { config.build_embedded() })?;
            let mut report = check_startup(&config, env);
            report.errors.extend(built.err());
            ([config.warnings, report.warnings].concat(), report.errors)
        }
        Err(problems) => (
            Vec::new(),
            problems.0.iter().map(ToString::to_string).collect(),
        ),
    };

    for warning in first_of(warnings) {
        output::note(&format!("{file}: warning: {warning}"));
    }
    fail_with_all(&first_of(errors))?;
    output::result(&format!("{file}: ok"))
}

fn show(args: &ShowArgs, env: &Env, embedded: Option<&Embedded>) -> Outcome {
    if !args.settings.are_given(env) {
        return show_running(&args.query, env);
    }

    let ListedConfig { config, settings } = args.settings.load(env, embedded)?;
    let settings = without_secrets(settings);
    if args.query.json {
        return output::json(&settings);
    }

    if config.is_embedded() {
        // The hash in `members` depends on the applications, which are not built here.
        return output::result(&render(&settings));
    }

    let fingerprint = format!("{:016x}", config.shared_hash());
    output::result(&format!(
        "{}\n# CONFIG in `callring members`: {}\n",
        render(&settings),
        &fingerprint[..8]
    ))
}

/// Prints the effective settings of the queried node.
fn show_running(query: &Query, env: &Env) -> Outcome {
    let mut response: SettingsResponse =
        query.get(env, "/v1/config").map_err(|Failure(reason)| {
            Failure(format!(
                "{reason}; without a running node, use --config FILE"
            ))
        })?;
    // `asked` is the name of the node that was queried.
    let settings = response
        .members
        .remove(&response.responding_member)
        .unwrap_or_default();

    if query.json {
        return output::json(&settings);
    }

    let node = &response.responding_member;
    output::result(&format!(
        "{}\n# effective settings of the running node {node}\n",
        render(&settings)
    ))
}

/// Renders the settings as a valid configuration file, with the source of each in a comment.
fn render(settings: &[Setting]) -> String {
    let mut text = String::new();
    let mut current_table = None;
    for setting in settings {
        let table = (&setting.table, setting.item);
        if current_table != Some(table) {
            current_table = Some(table);
            let blank = if text.is_empty() { "" } else { "\n" };
            let name = &setting.table;
            let header = match setting.item {
                Some(_) => format!("[[{name}]]"),
                None => format!("[{name}]"),
            };
            text.push_str(&format!("{blank}{header}\n"));
        }

        let line = match &setting.value {
            Value::Null => format!("# {}: none", setting.key),
            value => format!("{} = {}", setting.key, toml(value)),
        };
        text.push_str(&format!("{line:<45} # {}\n", setting.from));
    }
    text
}

/// Formats a value as TOML on one line.
fn toml(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(toml).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Object(fields) => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(key, value)| format!("{key} = {}", toml(value)))
                .collect();
            format!("{{ {} }}", fields.join(", "))
        }
        // Strings, numbers and booleans look the same in JSON and TOML.
        plain => plain.to_string(),
    }
}

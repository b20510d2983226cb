//! `callring preflight`: reports what would stop a node from starting here and how to fix it. The
//! exit code is 1 if a check fails.

use crate::config::{Embedded, Env};
use crate::preflight::{self, Finding, Level};
use crate::service::Settings;

use super::{Failure, Outcome, output};

/// `callring preflight`
#[derive(Debug, clap::Args)]
pub(super) struct PreflightArgs {
    #[command(flatten)]
    settings: Settings,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &PreflightArgs, env: &Env, embedded: Option<&Embedded>) -> Outcome {
    let mut config = args.settings.load(env, embedded)?.config;
    let findings = super::on_runtime(async {
        config.build_embedded()?;
        Ok::<_, Failure>(preflight::run_checks(&config).await)
    })??;
    if args.json {
        output::json(&findings)?;
    } else {
        output::result(&render(&findings))?;
    }
    verdict(&findings)
}

/// Fails if a check has failed.
pub(super) fn verdict(findings: &[Finding]) -> Outcome {
    let failed = findings
        .iter()
        .filter(|finding| finding.level == Level::Fail);
    match failed.count() {
        0 => Ok(()),
        1 => Err(Failure("not ready: 1 check failed".into())),
        count => Err(Failure(format!("not ready: {count} checks failed"))),
    }
}

pub(super) fn render(findings: &[Finding]) -> String {
    let mut text = String::new();
    for finding in findings {
        let level = finding.level.as_str();
        text += &format!("{level:<5} {:<15} {}\n", finding.what, finding.text);
    }
    text
}

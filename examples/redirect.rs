//! A redirect server with its own `--version`, and its own table in the configuration file:
//! `[redirect]` with `to = "sip:desk@192.0.2.20"`. `redirect reload` applies a change.

use callring::{App, Call, Event, Program, Reply};

#[derive(serde::Deserialize)]
struct Settings {
    to: String,
    #[serde(default)]
    permanent: bool,
}

struct Redirect(Settings);

impl App for Redirect {
    type State = ();

    fn name(&self) -> &'static str {
        "redirect"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        if let Event::Request { id, .. } = event {
            let status = if self.0.permanent { 301 } else { 302 };
            let contact = format!("<{}>", self.0.to);
            call.respond(id, Reply::new(status).header("Contact", &contact));
        }
    }
}

fn main() -> std::process::ExitCode {
    Program::new("redirect", "1.4.0").run(|settings: Settings| {
        if !settings.to.starts_with("sip:") {
            return Err("`to` must be a sip: URI".into());
        }
        Ok(Redirect(settings))
    })
}

//! An account's numbers select their URLs, and national numbers become E.164.

use callring_twiml::{Interpreter, NumberingPlan, PhoneNumber, Settings, Target};
use serde_json::{Value, json};

use super::fuzz_target::settings;

#[test]
fn numbers_are_converted_by_the_plan_of_their_country() {
    let without_prefix = |code| NumberingPlan {
        national_prefix: String::new(),
        ..NumberingPlan::usual(code)
    };
    for (plan, given, expected) in [
        (NumberingPlan::usual("49"), "030 123456", "+4930123456"),
        (NumberingPlan::usual("49"), "004420794600", "+4420794600"),
        (NumberingPlan::usual("49"), "4930123456", "+4930123456"),
        (NumberingPlan::usual("49"), "447700900123", "+447700900123"),
        (NumberingPlan::usual("49"), "+12025550100", "+12025550100"),
        (NumberingPlan::usual("49"), "0112", "0112"),
        (NumberingPlan::usual("49"), "30123456", "30123456"),
        (NumberingPlan::usual("1"), "(202) 555-0100", "+12025550100"),
        (NumberingPlan::usual("1"), "12025550100", "+12025550100"),
        (NumberingPlan::usual("1"), "0114930123456", "+4930123456"),
        (NumberingPlan::usual("1"), "++12025550100", "+12025550100"),
        (without_prefix("34"), "612345678", "+34612345678"),
        (without_prefix("39"), "06123456789", "+3906123456789"),
    ] {
        let settings = Settings {
            plan: Some(plan),
            ..Settings::default()
        };
        assert_eq!(settings.number(given).as_deref(), Some(expected));
    }
}

#[test]
fn incoming_call_gets_the_url_of_its_number() {
    let staff = PhoneNumber {
        number: "+4930123456".into(),
        voice: Target::resolve("", "https://app.example/staff", false).unwrap(),
        ..PhoneNumber::default()
    };
    let settings = Settings {
        numbers: vec![staff],
        plan: Some(NumberingPlan::usual("49")),
        ..settings()
    };

    for (uri, to, expected) in [
        ("030123456", "030123456", "staff +4930123456"),
        ("1234567", "4930123456", "staff +4930123456"),
        ("030999999", "030999999", "voice +4930999999"),
    ] {
        let [uri, to] = [uri, to].map(|user| format!("sip:{user}@a"));
        let mut event = json!({
            "event": "incoming", "from": "sip:01701234567@b", "uri": uri, "to": to,
            "legs": {"caller": "ringing"}, "state": {},
        });
        let response = Interpreter::new(&settings, &|_| 0, &event, 0)
            .finish()
            .unwrap();
        event["state"] = response.parse::<Value>().unwrap()["state"].take();
        (event["event"], event["name"]) = (json!("timer"), json!("caller"));

        let (request, _) = Interpreter::new(&settings, &|_| 0, &event, 0)
            .request()
            .unwrap();
        let params = Value::from_iter(request.params);
        let page = request.target.url.rsplit('/').next().unwrap();
        assert_eq!(
            format!("{page} {}", params["To"].as_str().unwrap()),
            expected
        );
        assert_eq!(params["From"], "+491701234567");
    }
}

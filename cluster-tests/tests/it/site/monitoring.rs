//! The web page, the dashboard and the alert rules.

scenarios! {
    mod chromium {
        "screen-page" => web_page_works_by_mouse_and_keyboard,
    }

    mod prometheus {
        "screen-prometheus" => dashboard_queries_and_alerts_work_with_real_metrics,
        "site-alert-rules" => alert_rules_match_the_manual_and_the_code,

        mod keepalived {
            "site-monitoring" => example_site_is_monitored_as_documented,
        }
    }
}

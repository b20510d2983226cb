//! The documented configurations for carriers, PBXs and proxies, against mocks of them.

scenarios! {
    "recipe-twilio" => twilio_trunk_carries_calls_in_both_directions,
    "recipe-twilio_secure" => twilio_trunk_carries_calls_over_tls,
    "recipe-telnyx" => telnyx_trunk_is_resolved_by_naptr_and_carries_calls,
    "recipe-teams" => teams_calls_are_accepted_and_allow_omits_refer,
    "recipe-exchange" => pbx_trunk_answers_options_and_carries_calls,
    "recipe-proxy" => calls_pass_through_a_proxy,
}

//! Each dependency of a node refuses, hangs, is slow and recovers, beside calls that do not use it.

scenarios! {
    "dependency-directory" => failing_directory_harms_only_its_users,
    "dependency-bucket" => failing_bucket_harms_only_its_users,
    "dependency-speech" => failing_speech_server_harms_only_its_users,
    "dependency-webhook" => failing_webhook_host_harms_only_its_users,
    "dependency-dns" => failing_dns_ends_no_call,
    "dependency-disk" => failing_or_slow_store_is_reported_and_holds_no_call,

    mod redis {
        "dependency-redis-dns" => reconnection_needs_no_dns,
    }
}

//! A shard whose registrar has one user.

use callring_proto::app::{Apps, RegistrarUrls, RegistrationLimits, Users};
use callring_proto::sip::digest::Hash;
use callring_testkit::{B2buaFixture, URL};

pub(crate) const REALM: &str = "example.com";

pub(crate) fn with_registrar(apps: Apps) -> B2buaFixture {
    let secret = Hash::Md5.secret("b", REALM, "builder");
    let users = Users::read(&format!("b:{REALM}:{secret}\n"), &[REALM.to_owned()]);
    let apps = apps.registrar(RegistrationLimits::default());
    let push = Some(URL.to_owned());
    let apps = apps.registrar_urls(RegistrarUrls {
        push,
        ..RegistrarUrls::default()
    });
    B2buaFixture::running(apps.users(users.expect("valid users").into()))
}

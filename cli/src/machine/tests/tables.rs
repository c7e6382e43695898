//! Tests of the plans for particular kinds of machines, such as containers, macOS and Determinate Nix.

use std::path::Path;

use attic_store::CacheName;

use super::world::{CONF, FakeMachine, STORE};
use crate::machine::hook::HookState;
use crate::machine::netrc::NetrcLogin;
use crate::machine::netrc_file::NetrcFile;
use crate::machine::service::COPIED_PROGRAM;
use crate::machine::service_manager::ServiceManager;
use crate::machine::setup::{MachineSetup, ServiceGoal};
use crate::machine::step::SetupStep;
use crate::path_filter::FilterArgs;

/// Runs `install --push` for the newest cache.
fn install(world: &mut FakeMachine) -> Vec<SetupStep> {
    let node = world.node.clone();
    let pushed = node.caches.last().map(|cache| &cache.name);
    world.apply(|desired| {
        desired.service = Some(ServiceGoal::Running);
        node.install(desired, STORE, true, pushed, None);
    })
}

#[test]
fn install_trusts_main_and_the_pushed_cache_and_others_only_on_request() {
    for (is_first, pushed, follows, expected) in [
        (true, None, None, &["main"][..]),
        (true, None, Some(false), &["main"]),
        (true, Some("team"), None, &["main", "team"]),
        (true, Some("private"), None, &["main"]),
        (true, None, Some(true), &["main", "pr", "team"]),
        (false, Some("team"), None, &["team"]),
    ] {
        let mut world = FakeMachine::new("");
        for name in ["pr", "team", "private"] {
            world.create(name);
        }
        world.node.caches[3].is_public = false;
        let node = world.node.clone();
        let pushed: Option<CacheName> = pushed.map(|name| name.parse().unwrap());
        world.apply(|desired| node.install(desired, STORE, is_first, pushed.as_ref(), follows));
        let url = |name| format!("http://127.0.0.1:7745/{name}");
        let urls = expected.iter().map(url).collect();
        assert_eq!(world.loaded_words("extra-substituters"), urls);
    }
}

#[test]
fn a_key_that_ended_while_the_node_had_another_port_is_dropped() {
    let mut world = FakeMachine::new("");
    install(&mut world);
    world.listen_on(8000);
    world.rotate(0);
    world.retire(0);
    let node = world.node.clone();
    let keys = node.caches[0]
        .substituter
        .public_keys
        .iter()
        .cloned()
        .collect();
    // Another member listens at the old address, and then nobody does.
    for (is_abandoned, port) in [(false, 7745), (true, 8000)] {
        world.apply(|desired| node.correct(desired, |_| is_abandoned));
        assert_eq!(world.loaded_words("extra-trusted-public-keys"), keys);
        let url = format!("http://127.0.0.1:{port}/main");
        assert_eq!(world.loaded_words("extra-substituters"), [url].into());
    }
}

#[test]
fn a_tenants_cache_is_neither_installed_nor_followed() {
    let mut world = FakeMachine::new("");
    let create_tenants = |world: &mut FakeMachine, name| {
        world.create(name);
        world.node.caches.last_mut().unwrap().is_tenant_cache = true;
        world.node.clone()
    };
    let node = create_tenants(&mut world, "earlier");
    world.apply(|desired| node.install(desired, STORE, true, None, Some(true)));
    let node = create_tenants(&mut world, "later");
    world.apply(|desired| node.add_new_caches(desired, STORE));
    let main = node.caches[0].substituter.url.clone();
    assert_eq!(world.loaded_words("extra-substituters"), [main].into());
}

#[test]
fn a_tenant_who_takes_the_name_of_a_destroyed_cache_is_not_trusted() {
    let mut world = FakeMachine::new("");
    world.create("scratch");
    install(&mut world);
    let correct = |world: &mut FakeMachine| {
        world.node.caches[1].is_tenant_cache = true;
        let node = world.node.clone();
        world.apply(|desired| node.correct(desired, |_| false));
        world.loaded_words("extra-trusted-public-keys")
    };
    assert_eq!(correct(&mut world).len(), 2, "a mark alone removes no key");
    world.node.caches.pop();
    world.create("scratch");
    let main = world.node.caches[0].substituter.public_keys[0].clone();
    assert_eq!(correct(&mut world), [main].into());
}

#[test]
fn a_lost_cache_comes_back_only_when_asked_and_unless_it_was_given_up() {
    let mut world = FakeMachine::new("");
    world.create("other");
    install(&mut world);
    world.files.insert(CONF.into(), Vec::new());
    let node = world.node.clone();
    world.apply(|desired| node.add_new_caches(desired, STORE));
    assert_eq!(world.text(CONF), "");
    world.apply(|desired| desired.forget_lost(&node.caches[1].name));
    world.apply(MachineSetup::restore_caches);
    let main = node.caches[0].substituter.url.clone();
    assert_eq!(world.loaded_words("extra-substituters"), [main].into());
}

#[test]
fn a_cache_of_the_same_name_with_other_keys_is_left_alone() {
    let mut world = FakeMachine::new("");
    install(&mut world);
    world.node.caches.clear();
    world.listen_on(8000);
    world.create("main");
    assert_eq!(
        world.plan(|desired| world.node.correct(desired, |_| true)),
        []
    );
}

#[test]
fn the_link_of_a_container_image_comes_back() {
    let target = Path::new("/nix/store/0-base/etc/nix/nix.conf");
    let mut world = FakeMachine::new("sandbox = false");
    world.put(target, Some(b"sandbox = false".into()));
    world.system.conf_link = Some(target.to_owned());
    let steps = install(&mut world);
    assert!(
        steps
            .iter()
            .any(|step| matches!(step, SetupStep::EditConf(edit) if edit.replaces_link))
    );
    world.apply(MachineSetup::clear_nix);
    assert_eq!(world.system.conf_link.as_deref(), Some(target));
}

#[test]
fn the_libraries_of_a_copied_program_have_roots_for_as_long_as_it_needs_them() {
    let mut world = FakeMachine::new("");
    for library in ["1-glibc", "2-glibc"] {
        world.system.services.needed_paths = [library.to_owned()].into();
        install(&mut world);
        assert_eq!(world.system.services.roots, [library.to_owned()].into());
    }
    world.apply(|desired| desired.service = Some(ServiceGoal::Removed));
    assert!(world.system.services.roots.is_empty());
}

#[test]
fn the_package_takes_over_from_a_copy() {
    let mut world = FakeMachine::new("");
    install(&mut world);
    world.apply(|desired| {
        desired.push_hook = HookState::running(format!("{COPIED_PROGRAM} hook"));
        desired.pusher = Some("main".parse().unwrap());
    });
    world.system.services.is_packaged = true;
    let steps = world.apply(|desired| desired.service = Some(ServiceGoal::Updated));
    assert!(
        !steps
            .iter()
            .any(|step| matches!(step, SetupStep::Restart(_))),
        "{steps:?}"
    );
    assert!(!world.files.contains_key(Path::new(COPIED_PROGRAM)));
    for (path, contents) in &world.files {
        assert!(
            !String::from_utf8_lossy(contents).contains(COPIED_PROGRAM),
            "{path:?}"
        );
    }
}

#[test]
fn a_hook_whose_line_the_operator_took_out_is_neither_restored_nor_deleted() {
    let mut world = FakeMachine::new("");
    install(&mut world);
    world.apply(|desired| desired.push_hook = HookState::running("push".to_owned()));
    let edited = world
        .text(CONF)
        .replace("post-build-hook", "# post-build-hook");
    world.put(Path::new(CONF), Some(edited.into()));
    assert!(matches!(
        install(&mut world)[..],
        [SetupStep::RestartDaemon(_)]
    ));
}

#[test]
fn launchd_unloads_a_job_before_it_loads_the_new_program() {
    let mut world = FakeMachine::new("");
    world.system.services.manager = Some(ServiceManager::Launchd);
    install(&mut world);
    world.system.services.is_copy_current = Some(false);
    world
        .system
        .services
        .units
        .entry("attic-node")
        .or_default()
        .is_active = true;
    let steps = install(&mut world);
    let bootstrap =
        SetupStep::run("launchctl bootstrap system /Library/LaunchDaemons/attic-node.plist");
    assert!(
        steps
            .windows(2)
            .any(|pair| pair == [SetupStep::Unload("attic-node"), bootstrap.clone()]),
        "{steps:?}"
    );
}

#[test]
fn a_token_that_determinate_nix_does_not_read_is_reported_on_each_try() {
    let mut world = FakeMachine::new("");
    world.system.netrcs = vec![NetrcFile::Determinate];
    world.system.is_determinate_config_generated = true;
    for _ in 0..2 {
        let steps = world
            .apply(|desired| desired.netrcs[0].set(NetrcLogin::Machine, "host", Some("token")));
        assert!(
            matches!(steps.last(), Some(SetupStep::LeaveToOperator(_))),
            "{steps:?}"
        );
    }
}

#[test]
fn each_new_token_restarts_determinate_nix() {
    let mut world = FakeMachine::new("");
    world.system.netrcs = vec![NetrcFile::Determinate];
    for token in ["first", "second"] {
        let steps =
            world.apply(|desired| desired.netrcs[0].set(NetrcLogin::Machine, "host", Some(token)));
        assert!(
            matches!(steps.last(), Some(SetupStep::RestartDaemon(_))),
            "{steps:?}"
        );
    }
}

#[test]
fn the_filter_of_the_pusher_is_read_back_from_its_unit_or_plist() {
    let words = ["--exclude=*", "--exclude=-g++?=.*", "--size-max=1000"];
    let filter = FilterArgs::from_words(words.into_iter());
    for manager in [ServiceManager::Systemd, ServiceManager::Launchd] {
        let mut world = FakeMachine::new("");
        world.system.services.manager = Some(manager);
        install(&mut world);
        world.apply(|desired| desired.pusher = Some("main".parse().unwrap()));
        world.apply(|desired| desired.push_filter = filter.clone());
        install(&mut world);
        world.apply(|desired| assert_eq!(desired.push_filter.to_words(), words));
    }
}

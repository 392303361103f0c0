//! The cluster file under access control.

use super::Home;

const FILE: &str = "\
keyspaces:
  orders: {protect: true, quota: 1GiB}
roles:
  shop:
    grants:
      - {actions: [admin], keyspace: orders}
users:
  app: {roles: [shop]}
";

#[test]
fn secure_cluster_is_rebuilt_by_one_restore_and_one_apply() {
    let old = Home::with_cluster(1);
    old.write("cluster.yaml", FILE);
    old.ok("apply -f cluster.yaml");
    let admin_token = old.ok("auth token create --ttl 1h -k default --prefix app/").out;
    let app_token = old.ok("auth token create --ttl 1h --for app").out;
    old.ok("put app/a 1");
    old.ok("-k orders put b 2");
    let backups = old.path("backups").display().to_string();
    old.ok(&format!("backup create {backups}"));
    let dump = old.ok("dump").out;

    let new = Home::with_cluster(1);
    new.write("cluster.yaml", &dump);
    new.ok(&format!("backup restore {backups}"));
    assert_eq!(new.ok("apply -f cluster.yaml --prune").out, "no changes\n");
    assert_eq!(new.ok(&format!("get app/a --token {}", admin_token.trim())).out, "1\n");
    assert_eq!(new.ok(&format!("-k orders get b --token {}", app_token.trim())).out, "2\n");

    rights_are_checked_before_any_change(&new, app_token.trim());
}

fn rights_are_checked_before_any_change(home: &Home, app_token: &str) {
    let as_app = format!("apply -f cluster.yaml --token {app_token}");
    let before = home.ok("dump").out;
    home.ok("auth user add leaver --roles admin");
    let creator = home.ok("auth token create --ttl 1h --for leaver").out;
    let created = home.ok(&format!("auth token create --ttl 30m --for admin --token {}", creator.trim())).out;
    let prune = "apply -f cluster.yaml --prune --yes";
    home.fails(&format!("{prune} --token {}", created.trim()), 2, "lock out its caller, as removing user leaver");
    assert!(home.ok(prune).err.contains("removing user leaver revokes token"));

    home.write("cluster.yaml", FILE);
    home.fails(prune, 2, "would lock out its caller, admin");
    home.fails(&as_app, 8, "user app lacks admin on the cluster");
    home.fails(&format!("dump --token {app_token}"), 8, "user app lacks admin on the cluster");
    home.write("cluster.yaml", "keyspaces:\n  orders: {changes: new}\n  other: {}\n");
    home.fails(&as_app, 8, "line 3: keyspace other: user app lacks admin on it");
    assert_eq!(home.ok("dump").out, before);
    home.write("cluster.yaml", "keyspaces:\n  orders: {changes: new}\n");
    assert_eq!(home.ok(&as_app).out, "~ alter keyspace orders: changes keys -> new\n1 change applied\n");
}

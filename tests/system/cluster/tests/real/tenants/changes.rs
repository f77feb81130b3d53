//! An operator's ordinary mistakes with a policy, and the ways back.

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, run_admin, run_cli, wait_until,
};
use serde_json::Value;

use super::{ASR, TIMEOUT, check_out, start_call};

const POLICY: &str = r#"[tenants]
acme = { clients = ["engine"], features = ["asr.*"] }
bank = { clients = ["*"], reserve = { "asr.tier1" = 1 } }
default = { features = [] }"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_harmful_change_names_who_would_be_denied_and_can_be_undone() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &[(ASR, 10)]).await;
    cluster.apply_policy(1, POLICY).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[2], ""));
    let calls = [start_call(&client, "acme", 2).await, start_call(&client, "acme", 2).await];
    let file = cluster.path("changed.toml").display().to_string();
    for (old, new, expected) in [
        ("= 1", "= 2", "No running or recent call"),
        ("= 1", "= 7", "leave 3 units of asr.tier1 to all other calls, which have used 4"),
        ("= 1", "= 10", "reserved_for_others"),
        ("asr.*", "tts.*", "feature_not_allowed"),
        ("acme", "acme2", "engines still use the removed tenants acme"),
        ("engine", "Engine", "`Engine` (did you mean `engine`?)"),
        ("engine", "Engine", "2 running calls of acme would be denied"),
    ] {
        std::fs::write(&file, POLICY.replace(old, new)).unwrap();
        let output =
            run_cli(&mut cluster, 1, "admin", &["policy", "apply", &file, "--dry-run"]).await;
        assert!(output.stdout.contains(expected) || output.stderr.contains(expected), "{output:?}");
    }
    for call in calls {
        call.checkin().await.unwrap();
    }
    run_cli(&mut cluster, 1, "admin", &["policy", "apply", &file])
        .await
        .assert_exit(1, "would deny calls that engine made lately");
    let applied = run_admin(&mut cluster, 1, &["policy", "apply", &file, "--force"]).await;
    assert!(
        applied.contains("Recent calls of acme") && applied.contains("--revision 1"),
        "{applied}"
    );
    check_out(&client, "acme", 1).await.unwrap_err();
    wait_for_text(&mut cluster, "status --details", "(tenant_not_allowed)").await;
    wait_for_text(&mut cluster, "history --tenant acme --output json", r#""denied_callers": 1"#)
        .await;

    wait_for_text(&mut cluster, "policy show --revision 1", r#"["engine"]"#).await;
    run_cli(&mut cluster, 1, "admin", &["policy", "show", "--revision", "7"])
        .await
        .assert_exit(1, "keeps 0 to 2");
    run_admin(&mut cluster, 2, &["policy", "apply", "--revision", "1"]).await;
    start_call(&client, "acme", 1).await.checkin().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misspelled_tenant_is_counted_apart_and_one_process_of_a_fleet_is_evicted() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &[(ASR, 10)]).await;
    cluster
        .apply_policy(1, "tenants.acme.clients = ['*']\ntenants.bank.default_for = ['engine']\ntenants.default = {}")
        .await;
    let [healthy, hung] =
        [(); 2].map(|()| EngineGroup::new().client(&cluster.engine_config(&[1], "")));
    let kept = start_call(&healthy, "bank", 1).await;
    let evicted =
        [start_call(&hung, "acmee", 2).await, start_call(&hung, "caller-5550100", 2).await];
    let warning = "names `acmee` (did you mean `acme`?), which counts for bank; client engine names an unknown tenant";
    wait_for_text(&mut cluster, "status --details", warning).await;
    wait_for_text(
        &mut cluster,
        "usage months --tenant bank --csv --all-columns",
        ",checkouts,3,2\n",
    )
    .await;

    let who: Value = serde_json::from_str(
        &run_admin(&mut cluster, 2, &["who", "--by", "engine", "--output", "json"]).await,
    )
    .unwrap();
    let holder =
        who["holders"].as_array().unwrap().iter().find(|holder| holder["units"] == 4).unwrap();
    let process = &holder["engine_instance"].as_str().unwrap()[..8];
    let order = ["evict", "--process", process, "--address", "127.0.0.1", "--reason", "hung"];
    assert!(run_admin(&mut cluster, 2, &order).await.contains("2 calls evicted"));
    wait_until("the calls end", TIMEOUT, async || {
        evicted.iter().all(|call| !call.is_valid()).then_some(())
    })
    .await;
    wait_for_text(&mut cluster, "denials", "evicted: 2").await;
    assert!(kept.is_valid());
}

async fn wait_for_text(cluster: &mut Cluster, command: &str, text: &str) {
    let arguments = Vec::from_iter(command.split(' '));
    wait_until(text, TIMEOUT, async || {
        run_admin(cluster, 2, &arguments).await.contains(text).then_some(())
    })
    .await;
}

//! What `who`, `denials`, `explain` and `status` say about tenants, at a node without their calls.

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, run_admin, run_cli, wait_until,
};

use super::{ASR, TIMEOUT, check_out, start_call};

const POLICY: &str = r#"
    [tenants]
    dialer = { clients = ["engine"], cap = { "asr.*" = 3 } }
    menu = { clients = ["engine"], reserve = { "asr.tier1" = 4 } }
    voices = { default_for = ["reader"], features = ["tts.*"] }
    default = {}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn operators_see_each_tenants_calls_and_the_rule_that_denies_it() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &[(ASR, 10)]).await;
    cluster.apply_policy(1, POLICY).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let take = async |tenant, units| {
        wait_until("a grant", TIMEOUT, async || check_out(&client, tenant, units).await.ok()).await
    };
    let _calls = [take("dialer", 3).await, take("menu", 1).await, take("", 3).await];
    check_out(&client, "dialer", 1).await.unwrap_err();
    for (command, expected) in [
        ("who --by tenant", "default asr.tier1 3 1 dialer asr.tier1 3 1 menu asr.tier1 1 1"),
        ("who --tenant menu", "menu units in use: 1"),
        ("denials --tenant dialer", "QUOTA: cap 3 of 3"),
        ("denials --tenant voices", "no such denial"),
        ("status --details", "3 kept free for tenants"),
        ("explain asr.tier1 --tenant dialer", "site-2: QUOTA"),
        ("explain asr.tier1 --tenant dialer --site site-2", "asr.*: 3 in use, 0 free"),
        ("explain asr.tier1 --tenant menu --units 3", "site-2: GRANTED"),
        ("explain asr.tier1 --tenant menu --units 4", "site-2: EXHAUSTED: too few units are free"),
        ("explain asr.tier1", "`reserve` of other tenants"),
        ("explain asr.tier1 --client reader", "the tenant's `features` in the policy"),
        (
            "explain asr.tier1 --client reader --tenant menu",
            "a tenant that has it in its `clients`",
        ),
        ("who --tenant dailer", "no tenant `dailer`"),
        ("denials --tenant dailer", "no tenant `dailer`"),
        ("explain asr.tier1 --tenant dailer", "no tenant `dailer`"),
    ] {
        let arguments: Vec<&str> = command.split(' ').collect();
        wait_until(&format!("`{command}` says `{expected}`"), TIMEOUT, async || {
            let output = run_cli(&mut cluster, 2, "admin", &arguments).await;
            let text = output.stdout + &output.stderr;
            text.split_whitespace().collect::<Vec<_>>().join(" ").contains(expected).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "records the use for a minute: make slow T=tenants"]
async fn a_dry_run_names_the_day_on_which_a_tenant_was_above_a_new_cap() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[(ASR, 10)]).await;
    cluster.apply_policy(1, POLICY).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let _call = start_call(&client, "dialer", 3).await;
    let file = cluster.path("lower-cap.toml");
    std::fs::write(&file, POLICY.replace("\"asr.*\" = 3", "\"asr.*\" = 1")).unwrap();
    let dry_run = ["policy", "apply", file.to_str().unwrap(), "--dry-run", "--output", "json"];
    let exceeded = wait_until("a day above the cap", TIMEOUT, async || {
        let output = run_admin(&mut cluster, 1, &dry_run).await;
        let report: serde_json::Value = serde_json::from_str(&output).unwrap();
        let exceeded = report["effects"]["exceeded_caps"][0].clone();
        exceeded["days_above"][0].is_string().then_some(exceeded)
    })
    .await;
    assert_eq!(
        (exceeded["tenant"].as_str(), exceeded["in_use"].as_u64()),
        (Some("dialer"), Some(3))
    );
}

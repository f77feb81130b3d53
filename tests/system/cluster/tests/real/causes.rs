//! For each cause of a denial, the engine's error, the commands, the dashboard and the log say the same.

use std::time::Duration;

use leasehold_client::{
    CauseText, CheckoutError, CheckoutOptions, Client, DenialCause, Guard, describe_denial,
};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, Dashboard, EngineGroup, run_cli, wait_until,
};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(40);
const POLICY: &str = r#"
    [tenants]
    dialer = { clients = ["engine"], cap = { "cpa" = 2 } }
    menu = { clients = ["engine"] }
"#;

struct Scene {
    cluster: Cluster,
    dashboard: Dashboard,
    /// It knows only node 1, which also answers the commands.
    engine: Client,
    /// The minute of each denial, and the end of its line in the log.
    denied: Vec<(String, String)>,
}

async fn check_out(
    engine: &Client,
    tenant: &str,
    feature: &str,
    units: u64,
) -> Result<Guard, CheckoutError> {
    engine
        .checkout_for(tenant, &[(feature, units)], CheckoutOptions { wait_ms: 0, build_date: None })
        .await
}

async fn start_call(engine: &Client, tenant: &str, units: u64) -> Guard {
    wait_until("a grant", TIMEOUT, async || check_out(engine, tenant, "cpa", units).await.ok())
        .await
}

impl Scene {
    async fn start(settings: ClusterSettings, more_sets: Vec<LicenseSet>) -> Self {
        let mut cluster = Cluster::prepare(settings);
        let dashboard = Dashboard::configure(&mut cluster, 1);
        let main = production_set("main", None, [("cpa", 5)]).unwrap();
        cluster.form_with_sets(3, [vec![main], more_sets].concat()).await;
        cluster.apply_policy(1, POLICY).await;
        dashboard.sign_in(&mut cluster).await;
        let engine = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
        Self { cluster, dashboard, engine, denied: Vec::new() }
    }

    async fn run(&mut self, line: &str) -> String {
        run_cli(&mut self.cluster, 1, "admin", &Vec::from_iter(line.split(' '))).await.stdout
    }

    async fn json(&mut self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --output json")).await).unwrap_or_default()
    }

    /// A caller is denied, and the engine, `explain` and `denials` name the cause, each with its advice.
    async fn deny(
        &mut self,
        tenant: &str,
        feature: &str,
        units: u64,
        cause: DenialCause,
    ) -> CauseText {
        let error = check_out(&self.engine, tenant, feature, units).await.unwrap_err();
        let CheckoutError::Denied(denial) = &error else { panic!("{error}") };
        assert_eq!(denial.cause(), cause, "{error}");
        let text = describe_denial(denial.reason, denial.rule().unwrap_or_default(), cause);
        assert!(
            error.to_string().contains(text.meaning) && error.to_string().ends_with(text.advice),
            "{error}"
        );
        let explain = format!("explain {feature} --site site-1 --units {units} --tenant {tenant}");
        wait_until("`explain` agrees", TIMEOUT, async || {
            let site = self.json(&explain).await["sites"][0].take();
            (site["cause"] == text.name && site["advice"] == text.advice).then_some(())
        })
        .await;
        let denials = self.json("denials").await;
        let row = denials["denials"].as_array().unwrap().last().unwrap();
        assert_eq!(row["cause"], text.name, "{denials}");
        let minute = &row["at"].as_str().unwrap()[.."2026-12-24T18:55".len()];
        let fields = format!(
            r#"client="engine" tenant="{tenant}" feature="{feature}" units={units} site="site-1" cause="{}""#,
            text.name
        );
        self.denied.push((format!("{minute}Z"), fields));
        assert!(self.run("denials").await.contains(text.advice));
        assert!(self.page("/denials").contains(text.advice));
        text
    }

    /// Stops the nodes that run, and starts all. The manual's search in the log then finds each denial.
    async fn restart_and_search_log(&mut self) {
        for node in [3, 2, 1] {
            if self.cluster.is_running(node) {
                self.cluster.stop(node).await;
            }
        }
        for node in [1, 2, 3] {
            self.cluster.start_node(node);
        }
        wait_until("`denials` refers to the log", TIMEOUT, async || {
            self.run("denials").await.contains("its log has older ones").then_some(())
        })
        .await;
        let log = self.cluster.log_since(1, 0);
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("without a license")));
        for (minute, fields) in &self.denied {
            let is_found = lines.iter().any(|line| line.contains(minute) && line.ends_with(fields));
            assert!(is_found, "no line has {minute} and {fields}: {lines:#?}");
        }
    }

    fn page(&self, path: &str) -> String {
        self.dashboard
            .open(&self.cluster, path)
            .replace("&#39;", "'")
            .replace("<code>", "`")
            .replace("</code>", "`")
    }

    /// Returns the status, when it and the overview have the cause and its advice.
    async fn sees_harm(&mut self, text: CauseText) -> Value {
        let status = wait_until("`status` has the cause", TIMEOUT, async || {
            let status = self.json("status").await;
            let causes = status["callers"]["causes"].as_array()?;
            causes.iter().any(|row| row["cause"] == text.name).then_some(status)
        })
        .await;
        assert_eq!(status["verdict"]["severity"], "critical", "{status}");
        assert!(status["needs_you"].to_string().contains(text.advice), "{status}");
        wait_until("the overview has it", TIMEOUT, async || {
            let page = self.page("/");
            (page.contains(text.meaning) && page.contains(text.advice)).then_some(())
        })
        .await;
        status
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cap_too_few_units_and_a_full_pool_are_told_apart() {
    let mut scene = Scene::start(ClusterSettings::quick(), Vec::new()).await;
    let _capped = start_call(&scene.engine, "dialer", 2).await;
    scene.deny("dialer", "cpa", 1, DenialCause::Cap).await;
    let text = scene.deny("menu", "cpa", 4, DenialCause::TooFew).await;
    scene.sees_harm(text).await;
    let _rest = start_call(&scene.engine, "menu", 3).await;
    let text = scene.deny("menu", "cpa", 1, DenialCause::AllInUse).await;
    // The caller at the cap is what the operator wanted.
    assert_eq!(scene.sees_harm(text).await["callers"]["went_without"], 2);
    scene.restart_and_search_log().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_no_wait_would_serve_is_neither_a_typo_nor_told_to_wait() {
    let spare = backup_set("spare", &["site-3"], [("tts", 5)]).unwrap();
    let mut scene = Scene::start(ClusterSettings::quick(), vec![spare]).await;
    let _call = start_call(&scene.engine, "menu", 1).await;
    scene.deny("dialer", "cpa", 3, DenialCause::AboveCap).await;
    scene.deny("menu", "tts", 1, DenialCause::StandbyOrOtherSite).await;
    let text = scene.deny("menu", "cpa", 6, DenialCause::AboveEntitlement).await;
    scene.sees_harm(text).await;
    let denials = scene.run("denials").await;
    assert!(!denials.contains("Wait until") && !denials.contains("feature's name"), "{denials}");
    scene.restart_and_search_log().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ended_contract_is_red_before_any_caller_asks() {
    let [starts, contract_end] = ["2020-01-01", "2020-12-31"].map(|day| day.parse().unwrap());
    let ended =
        LicenseSet { starts, contract_end, ..production_set("old", None, [("tts", 5)]).unwrap() };
    let mut scene = Scene::start(ClusterSettings::quick(), vec![ended]).await;
    let verdict = scene.json("status").await["verdict"].take();
    assert!(
        verdict["severity"] == "critical" && verdict.to_string().contains("except for tts"),
        "{verdict}"
    );
    let text = scene.deny("menu", "tts", 1, DenialCause::ContractEnded).await;
    scene.sees_harm(text).await;
    scene.restart_and_search_log().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_units_belong_to_the_outage_and_are_no_reason_to_buy() {
    let mut scene = Scene::start(ClusterSettings::standard(), Vec::new()).await;
    run_cli(&mut scene.cluster, 1, "admin", &["node", "step-down", "3"]).await;
    let far = EngineGroup::new().client(&scene.cluster.engine_config(&[3], ""));
    let _calls = [start_call(&far, "dialer", 2).await, start_call(&far, "menu", 3).await];
    scene.cluster.kill_9(3);
    wait_until("the units are frozen", TIMEOUT, async || {
        (scene.cluster.pool(1, "cpa").await.frozen == 5).then_some(())
    })
    .await;
    scene.deny("dialer", "cpa", 1, DenialCause::Frozen).await;
    let text = scene.deny("menu", "cpa", 1, DenialCause::Frozen).await;
    let needs_you = scene.sees_harm(text).await["needs_you"].take();
    let about_frozen =
        needs_you.as_array().unwrap().iter().filter(|card| card.to_string().contains("frozen"));
    let [card] = Vec::from_iter(about_frozen)[..] else { panic!("{needs_you}") };
    assert!(
        card.to_string().contains("site-3") && !needs_you.to_string().contains("buy"),
        "{needs_you}"
    );
    assert!(!scene.page("/").contains("buy"));
    assert_eq!(scene.json("denials").await["totals"]["denied_by_policy"], Value::Null);
    assert!(!scene.run("status --details").await.contains("cap_reached"));
    scene.restart_and_search_log().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_quorum_is_not_blamed_on_a_cap() {
    let mut scene = Scene::start(ClusterSettings::quick(), Vec::new()).await;
    let far = EngineGroup::new().client(&scene.cluster.engine_config(&[3], ""));
    let _call = start_call(&far, "dialer", 2).await;
    for node in [3, 2] {
        scene.cluster.stop(node).await;
    }
    scene.cluster.wait_until_leaderless(1).await;
    wait_until("the lease ends", TIMEOUT, async || {
        let error = check_out(&scene.engine, "menu", "cpa", 1).await.err()?;
        matches!(error, CheckoutError::Denied(denial) if denial.cause() == DenialCause::NoLeader)
            .then_some(())
    })
    .await;
    scene.deny("dialer", "cpa", 1, DenialCause::NoLeader).await;
    let verdict = scene.json("status").await["verdict"].take();
    assert!(
        verdict["severity"] == "critical" && verdict.to_string().contains("no leader"),
        "{verdict}"
    );
    assert!(scene.page("/").contains("no leader"));

    scene.cluster.start_node(2);
    let _served_again = start_call(&scene.engine, "dialer", 1).await;
    let denials = wait_until("all callers are decided", TIMEOUT, async || {
        Some(scene.json("denials").await).filter(|denials| denials["totals"]["undecided"] == 0)
    })
    .await;
    assert_eq!(denials["totals"]["denied_by_policy"], Value::Null, "{denials}");
    scene.restart_and_search_log().await;
}

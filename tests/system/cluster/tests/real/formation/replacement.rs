//! Machines that lose their disks, and return under new ids.

use leasehold_cluster_tests::{
    CallPattern, EngineGroup, NodePorts, wait_for_running_calls, wait_until,
};
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use tonic::Code;

use super::certificates::channel;
use super::fixture::{Deployment, ENTITLED, MACHINES, Membership, TIMEOUT, tls_sections, voters};
use super::load::{LONG_CALLS, finish_calls, start_calls};

/// More calls than there are units, so a unit that is granted twice shows in the use log. They end
/// now and then, so the new nodes get requests, too.
const EXCESS_CALLS: CallPattern =
    CallPattern { concurrent_calls: 8, duration_range_ms: (2_000, 6_000), ..LONG_CALLS };

#[tokio::test(flavor = "multi_thread")]
async fn each_disk_is_lost_in_turn_under_load_and_no_call_is_lost() {
    let mut deployment = Deployment::with_secret().await;
    let before = deployment.form().await;
    let mut engines = start_calls(&deployment).await;
    for machine in MACHINES {
        engines.add(1, &deployment.engine_config(machine), EXCESS_CALLS);
    }
    wait_for_running_calls(engines.use_log(), ENTITLED.1.try_into().unwrap(), TIMEOUT).await;

    for machine in MACHINES {
        let operator = deployment.operator(machine);
        deployment.lose_disk(machine);
        deployment.start(machine);
        // A tool that replaces machines knows no more than this.
        deployment.wait_until_ready(machine).await;
        let status = operator.status().await.unwrap();
        assert!(voters(&status).contains(&status.answering_node), "ready, but no vote: {status:?}");
    }

    let after = deployment.wait_for_voters().await;
    assert_eq!(after.cluster, before.cluster);
    assert!(after.nodes.iter().all(|node| !before.nodes.contains(node)), "{before:?} {after:?}");
    let events = deployment.operator(2).events(0).await.unwrap();
    let removals = events.iter().filter(|event| event.kind == "node.removed");
    assert_eq!(removals.map(|event| event.node_id).collect::<Vec<_>>(), before.nodes);
    finish_calls(engines).await;
    // The units of the removed nodes are free again.
    let mut engines = EngineGroup::new();
    let units = ENTITLED.1.try_into().unwrap();
    let all_units = CallPattern { concurrent_calls: units, ..LONG_CALLS };
    engines.add(1, &deployment.engine_config(0), all_units);
    wait_for_running_calls(engines.use_log(), units, TIMEOUT).await;
    engines.stop().await;

    deployment.lose_disk(1);
    deployment.start(1);
    deployment.wait_for_reason(1, "was replaced less than ten minutes ago").await;
    assert!(voters(&deployment.operator(0).status().await.unwrap()).contains(&after.nodes[1]));
}

#[tokio::test(flavor = "multi_thread")]
async fn company_certificates_form_a_cluster_and_its_new_machine_refuses_to_found_another() {
    let mut deployment = Deployment::with_company_certificates().await;
    let membership = deployment.form().await;
    assert_eq!(membership.nodes, [1, 2, 3], "the ids are those of the certificates");

    // The machine returns with a new id, and without the list.
    deployment.lose_disk(2);
    deployment.edit_config(2, |text| {
        let (without_list, _) = text.split_once("[cluster]").unwrap();
        let plain_http = "[http]\nplain_text = 'on loopback only'";
        without_list.replace("[http]", plain_http) + &tls_sections("node-4")
    });
    deployment.start(2);
    wait_until_called(&deployment, 2).await;
    let init = format!(
        "cluster init --trust vendor.public.pem --admin {} --ca company/ca.pem \
         --cert company/admin.pem --key company/admin-key.pem",
        deployment.ports[2].admin
    );
    let refusal = format!("cluster {} has a member at this address", membership.cluster);
    deployment.run(&init).await.assert_exit(1, &refusal);
    deployment.assert_fresh(2).await;

    deployment.run(&format!("{init} --force")).await.assert_exit(0, "");
    let status = deployment.wait_for_status(2, "itself as voter", |status| voters(status) == [4]);
    assert_ne!(status.await.cluster_id[..], membership.cluster.0);
}

/// Waits until the node objects to founding a cluster. The request that finds this out has a
/// malformed key, so it founds none before.
async fn wait_until_called(deployment: &Deployment, machine: usize) {
    let read = |file: &str| std::fs::read(deployment.path("company").join(file)).unwrap();
    let identity = tonic::transport::Identity::from_pem(read("admin.pem"), read("admin-key.pem"));
    let address = deployment.ports[machine].admin;
    let mut admin = AdminClient::new(channel(address, &read("ca.pem"), identity));
    wait_until("the cluster has called the new node", TIMEOUT, async || {
        let trusted_keys = vec![vec![0].into()];
        let request = v1::InitClusterRequest { trusted_keys, ..Default::default() };
        let refusal = admin.init_cluster(request).await.expect_err("a malformed key");
        (refusal.code() == Code::FailedPrecondition).then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_empty_node_under_another_name_or_address_joins_only_after_a_removal() {
    let mut deployment = Deployment::with_secret().await;
    let before = deployment.form().await;
    let lost = before.nodes[2];
    deployment.lose_disk(2);
    deployment.edit_config(2, |text| text.replace("[node]", "[node]\nname = 'other'"));
    deployment.start(2);
    let advice = format!("that node's place, run `leasehold node remove {lost}`");
    deployment.wait_for_reason(2, &advice).await;

    deployment.kill(2);
    // Until then, the leader takes the next machine for a fourth one.
    wait_until("the leader notices the loss", TIMEOUT, async || {
        let logs = [0, 1].map(|machine| deployment.machine_path(machine, "log.txt"));
        let logs = logs.map(|path| std::fs::read_to_string(path).unwrap()).concat();
        let mut warnings = logs.lines().filter(|line| line.contains("a node does not answer"));
        warnings.any(|line| line.contains(&format!("node={lost}"))).then_some(())
    })
    .await;
    let [old, new] = [deployment.ports[2].peers, NodePorts::find_free().unwrap().peers];
    deployment.edit_config(2, |text| text.replace(&old.to_string(), &new.to_string()));
    deployment.start(2);
    deployment.wait_for_reason(2, "does not answer, and is not in cluster.members").await;

    let removal = deployment.run(&format!("node remove {lost} --profile production")).await;
    removal.assert_exit(0, "removed");
    assert_eq!(deployment.wait_for_voters().await.cluster, before.cluster);
}

#[tokio::test]
async fn two_empty_nodes_wait_for_a_recovery_and_then_join() {
    let mut deployment = Deployment::with_secret().await;
    let Membership { cluster, nodes: [_, second, third] } = deployment.form().await;
    [1, 2].into_iter().for_each(|machine| deployment.lose_disk(machine));
    for machine in [1, 2] {
        deployment.start(machine);
        deployment.wait_for_reason(machine, "run `leasehold recover`").await;
    }
    let recover = format!(
        "recover --profile production --lost {second},{third} --rebuild --confirm {cluster}"
    );
    deployment.run(&recover).await.assert_exit(0, "The rebuild is done");
    assert_eq!(deployment.wait_for_voters().await.cluster, cluster);
}

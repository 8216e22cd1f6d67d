//! The liveness check: once the faults have ended, the cluster becomes healthy within a bounded
//! time, or it waits and names a remedy, and then that remedy works.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use everlog_cluster_tests::api::{execution, limited};
use everlog_proto::{
    api::workflowservice::v1::DeleteWorkflowExecutionRequest,
    cluster::{InitializeRequest, StatusReply, VouchRequest, loss::Kind, member},
};
use tokio::time::{Instant, sleep};

use super::{COMMAND_TIMEOUT, Operator};
use crate::{
    plan::Action,
    trace,
    world::{
        machine::{Down, Machine, is_removal},
        network::Port,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The operator follows advice once the cluster has been unhealthy for this long.
const ADVICE_AFTER: Duration = Duration::from_secs(30);
/// The time that the cluster may take to become healthy, or to finish an accepted removal.
const HEALTHY_WITHIN: Duration = Duration::from_secs(90);
const REMEDIES_MAX: usize = 8;
/// A node may die just after it has reported that it is ready.
const HEALTHY_POLLS: usize = 4;

type Statuses<'a> = [(&'a Machine, Option<StatusReply>)];

impl Operator {
    pub(crate) async fn bootstrap(&self) -> Result<()> {
        let first = &self.world.machines[0];
        sleep(POLL_INTERVAL).await;
        let initialized =
            limited(COMMAND_TIMEOUT, self.admin(first).initialize(InitializeRequest {})).await;
        initialized.context("`cluster init` fails")?;
        self.repair().await
    }

    /// Returns once every deployed node is a ready member, and `cluster status` reports no problem.
    pub(crate) async fn repair(&self) -> Result<()> {
        let (mut since, mut remedies, mut healthy_polls) = (Instant::now(), 0, 0);
        while healthy_polls < HEALTHY_POLLS {
            sleep(POLL_INTERVAL).await;
            let statuses = self.statuses().await;
            let mut complaints = complaints(&statuses);
            complaints.extend(self.tend_members().await?);
            healthy_polls = if complaints.is_empty() { healthy_polls + 1 } else { 0 };
            if complaints.is_empty() || since.elapsed() < ADVICE_AFTER {
                continue;
            }
            let complaints = complaints.join("; ");
            // One node's loss is within every cluster's tolerance, unless it is gone permanently.
            let may_need_help = self.notes().suspects.len() > 1 && remedies < REMEDIES_MAX;
            if may_need_help && self.follow_advice(&statuses, &complaints).await? {
                (since, remedies, self.notes().has_helped) = (Instant::now(), remedies + 1, true);
            } else {
                ensure!(
                    since.elapsed() < HEALTHY_WITHIN,
                    "the cluster does not become healthy: {complaints}"
                );
            }
        }
        trace::note("the cluster is healthy");
        Ok(())
    }

    /// Does the routine work: removes a lost node, resumes a drained one, lets a removed one join
    /// again, adds one if there are fewer than replicas, and ends quarantines. Returns what is left
    /// to do.
    async fn tend_members(&self) -> Result<Vec<String>> {
        let deployed: Vec<_> = self.world.deployed().collect();
        for machine in &deployed {
            if machine.state().exit_error.as_deref().is_some_and(is_removal) {
                trace::note(format_args!("the operator lets {machine} join again"));
                self.redeploy(machine).await;
            }
        }
        let Ok(contact) = self.contact().await else {
            return Ok(vec!["no node responds".to_owned()]);
        };
        let mut left = Vec::new();
        let lost = self.notes().lost.first().map(|index| &*self.world.machines[*index]);
        if let Some(machine) = lost {
            match self.remove(contact, machine, true).await {
                Ok(()) => self.await_removal(contact, machine).await?,
                Err(status) if status.code() == tonic::Code::NotFound => {
                    self.replace_lost(machine).await
                }
                Err(status) => left.push(format!("{machine} is lost: {}", status.message())),
            }
        }
        if self.world.plan.step(Action::Quarantine).is_some() {
            left.extend(
                self.release_quarantined(contact).await.err().map(|it| it.message().to_owned()),
            );
        }
        let listed = self.members(contact).await.unwrap_or_default();
        let members = listed.members;
        if deployed.len() < listed.replication_factor as usize {
            self.add_node().await;
        }
        for member in &members {
            if member.state() == member::State::Drained {
                left.extend(
                    self.resume(contact, member.node_id)
                        .await
                        .err()
                        .map(|it| it.message().to_owned()),
                );
            }
            if member.state() != member::State::Voter {
                left.push(format!("{} is {:?}", member.name, member.state()));
            }
        }
        for machine in deployed {
            let address = Port::Peer.of(machine.index).to_string();
            if !members.iter().any(|member| member.peer_address == address) {
                left.push(format!("{machine} is no member"));
            }
        }
        Ok(left)
    }

    async fn await_removal(&self, contact: &Machine, machine: &Machine) -> Result<()> {
        trace::note(format_args!("the operator removes {machine}"));
        let began = Instant::now();
        while !self
            .node_id(contact, machine)
            .await
            .is_err_and(|it| it.code() == tonic::Code::NotFound)
        {
            ensure!(
                began.elapsed() < HEALTHY_WITHIN,
                "an accepted removal does not finish: {machine}"
            );
            sleep(POLL_INTERVAL).await;
        }
        self.replace_lost(machine).await;
        Ok(())
    }

    async fn replace_lost(&self, machine: &Machine) {
        self.notes().lost.clear();
        self.redeploy(machine).await;
        machine.bring_up(Down::PowerOff);
    }

    /// Applies the first remedy of docs/operations/ that the nodes name. Returns false if they
    /// name none.
    async fn follow_advice(&self, statuses: &Statuses<'_>, advice: &str) -> Result<bool> {
        trace::note(format_args!("the cluster waits: {advice}"));
        let originals = std::mem::take(&mut self.notes().originals);
        if !originals.is_empty() && advice.contains("data directories") {
            for (index, original) in originals {
                let machine = &self.world.machines[index];
                trace::note(format_args!(
                    "the operator mounts the original directory of {machine}"
                ));
                machine.take_down(Down::Killed).await;
                machine.change_disk(|state| state.disk = original);
                machine.bring_up(Down::Killed);
            }
            return Ok(true);
        }
        self.notes().originals = originals;
        for (machine, status) in statuses {
            let Some(status) = status.as_ref().filter(|it| it.not_ready.contains("cluster vouch"))
            else {
                continue;
            };
            let Some(loss) = status.loss.as_ref().filter(|loss| loss.kind() != Kind::Total) else {
                continue;
            };
            // A member that the copies do not know would stop them again at once.
            if status.not_ready.contains("before another node joined") {
                continue;
            }
            trace::note(format_args!("the operator vouches for {machine}"));
            let is_complete = loss.kind() == Kind::Copied
                && self.notes().copies.get(&machine.index) == Some(&false);
            if !is_complete {
                self.notes().accept_loss();
                // The side of the cluster that is left behind exits, to be resynced.
                self.world.machines.iter().for_each(|machine| machine.state().may_exit = true);
            }
            let vouched = limited(
                COMMAND_TIMEOUT,
                self.admin(machine).vouch(VouchRequest { loss: loss.id.clone() }),
            )
            .await;
            if let Err(status) = vouched {
                bail!("the advice to vouch for {machine} fails: {}", status.message());
            }
            return Ok(true);
        }
        if advice.contains("history is lost") {
            self.delete_lost_runs(advice).await?;
            return Ok(true);
        }
        // If every node has been replaced, all wait to join and none can give advice.
        let lost = self.notes().lost.clone();
        let mut usable = self.world.deployed().filter(|machine| !lost.contains(&machine.index));
        let has_directory = usable.any(|machine| machine.identity()["initialized"] == true);
        if advice.contains("cluster recover") || !has_directory {
            let all: Vec<usize> = self.world.deployed().map(|machine| machine.index).collect();
            self.recover_from(&all).await?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Deletes the runs that some advice lists.
    async fn delete_lost_runs(&self, advice: &str) -> Result<()> {
        self.notes().accept_loss();
        let api = self.live_api()?;
        // The advice also lists runs that only wait for a replica.
        let lists = advice.split("history is ").filter(|list| list.starts_with("lost"));
        for line in lists.flat_map(str::lines) {
            let words: Vec<_> =
                line.split([' ', ';']).map(|word| word.trim_matches('\'')).collect();
            let flag = |name| words.windows(2).find(|pair| pair[0] == name).map(|pair| pair[1]);
            let (Some(namespace), Some(id), Some(run_id)) =
                (flag("--namespace"), flag("--workflow-id"), flag("--run-id"))
            else {
                continue;
            };

            self.world.copies.check_lost(id, Some(run_id));
            trace::note(format_args!("the operator deletes {id}"));
            self.notes().deleted.insert(id.to_owned());
            let workflow_execution = Some(execution(id, run_id));
            let request = DeleteWorkflowExecutionRequest {
                namespace: namespace.to_owned(),
                workflow_execution,
            };
            // If this fails, the run is listed again.
            let _ = limited(COMMAND_TIMEOUT, api.node(0).delete_workflow_execution(request)).await;
        }
        Ok(())
    }
}

/// Everything that `cluster status` would show as wrong.
fn complaints(statuses: &Statuses<'_>) -> Vec<String> {
    let of = |(machine, status): &(&Machine, Option<StatusReply>)| {
        let Some(status) = status else {
            return vec![format!(
                "{machine} does not respond ({})",
                machine.state().exit_error.clone().unwrap_or_default()
            )];
        };
        let problems = status.problems.iter().map(|problem| problem.message.clone());
        let all = (!status.ready)
            .then(|| status.not_ready.replace('\n', ", "))
            .into_iter()
            .chain(problems);
        all.map(|complaint| format!("{machine}: {complaint}")).collect()
    };
    statuses.iter().flat_map(of).collect()
}

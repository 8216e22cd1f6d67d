//! Nodes in this process, each with a client that makes the calls of the script.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use everlog_cluster_tests::api::with_deadline;
use everlog_common::config::Config;
use everlog_launcher::{Addresses, peer_list};
use everlog_proto::{PUBLIC_DESCRIPTORS, Raw};
use everlog_raft::groups::Groups;
use everlog_raft_store::{Tables, Traffic};
use everlog_runtime::lifecycle;
use everlog_types::{id::BlockId, key};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, Value};
use tempfile::TempDir;
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tonic::{Code, Status, client::Grpc, transport::Channel};

use crate::{
    ALLOCATOR, Cost,
    script::{self, Line, first_word},
};

/// Turns a hang into a failure.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_EVERY: Duration = Duration::from_millis(20);
/// The node is quiet if it writes nothing and allocates little for this long. Soft records are
/// written sooner.
const QUIET: Duration = Duration::from_millis(120);
const IDLE_ALLOCATIONS_MAX: usize = 1_000;
const CONFIG: &str = r#"
    store.ballast_bytes = 0
    store.checkpoint_seconds = 3600
    [dynamic]
    "frontend.historyMaxPageSize" = 1
    "frontend.WorkflowPauseEnabled" = true
    "frontend.WorkflowTimeSkippingEnabled" = true
    "frontend.MaxConcurrentBatchOperationPerNamespace" = 10
    "history.enableStandaloneActivityOperatorCommands" = true
    "history.workflowIdReuseMinimalInterval" = "0s"
    "nexusoperation.enableStandalone" = true
    "system.namespaceMinRetentionLocal" = "1ms"
    "retention.applyToClosedWorkflows" = true
"#;

/// The methods for clients and for operators, by name.
pub(crate) fn methods() -> BTreeMap<String, MethodDescriptor> {
    let cluster =
        protox::compile(["cluster.proto"], [concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto")]);
    let mut pool = DescriptorPool::decode(PUBLIC_DESCRIPTORS).expect("valid descriptors");
    pool.add_file_descriptor_set(cluster.expect("a valid file")).expect("valid descriptors");
    let services = [
        "WorkflowService",
        "OperatorService",
        "EventService",
        "InspectService",
        "Admin",
        "Operator",
    ];
    let services: Vec<_> =
        pool.services().filter(|service| services.contains(&service.name())).collect();
    services
        .iter()
        .flat_map(|service| service.methods())
        .map(|it| (it.name().to_owned(), it))
        .collect()
}

/// The first field of the reply to a poll. Decoding the others would add to the allocations.
#[derive(Message)]
struct Polled {
    #[prost(bytes = "bytes", tag = "1")]
    task_token: Bytes,
}

/// The bytes that this process has read from files, cached or not. Linux does not count sockets
/// here.
fn file_bytes_read() -> u64 {
    let counters = std::fs::read_to_string("/proc/self/io").expect("the counters of Linux");
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).expect("a number")
}

pub(crate) struct Node {
    api: Channel,
    peer: Channel,
    tables: Tables,
    groups: Groups,
    methods: BTreeMap<String, MethodDescriptor>,
    variables: RefCell<BTreeMap<&'static str, String>>,
    /// The latest reply of each method.
    replies: RefCell<BTreeMap<String, Bytes>>,
    task_token: RefCell<Bytes>,
    namespace_id: String,
    next_id: Cell<u64>,
    stop: oneshot::Sender<()>,
    exit: JoinHandle<anyhow::Result<()>>,
    _data: TempDir,
}

impl Node {
    /// Starts a single node with one shard.
    pub(crate) async fn start() -> Node {
        Node::start_cluster(1).await.remove(0)
    }

    /// Starts a cluster, and waits until each node leads one shard.
    pub(crate) async fn start_cluster(size: usize) -> Vec<Node> {
        let members = Addresses::reserve(size).expect("free ports");
        let peers = if size > 1 { peer_list(&members) } else { String::new() };
        let starts = members.iter().zip(1..).map(|(Addresses { api, peer, metrics }, id)| {
            Node::start_with(format!(
                "node_id = {id}\nbootstrap_expect = {size}\nraft.shards = {size}\n\
                 api.listen = '{api}'\npeer.listen = '{peer}'\nmetrics.listen = '{metrics}'\n\
                 {CONFIG}{peers}"
            ))
        });
        let nodes = futures::future::join_all(starts).await;

        let spreading = async {
            while nodes.iter().any(|node| node.led_shards().len() != 1) {
                sleep(POLL_EVERY).await;
            }
        };
        timeout(TIMEOUT, spreading).await.expect("the leaders spread");
        nodes
    }

    async fn start_with(config: String) -> Node {
        let data = tempfile::tempdir().expect("a directory");
        let config = Config {
            data_dir: data.path().to_owned(),
            ..toml::from_str(&config).expect("a configuration")
        };
        let ((stop, stopped), (listens, listening)) = (oneshot::channel(), oneshot::channel());
        let exit = tokio::spawn(lifecycle::run(
            config,
            Arc::new(everlog_server::application()),
            |node, addresses| drop(listens.send((node.clone(), [addresses.api, addresses.peer]))),
            async { stopped.await.unwrap_or_default() },
        ));
        let Ok((running, addresses)) = listening.await else {
            panic!("it does not start: {:?}", exit.await)
        };
        while !running.health.ready().0 {
            sleep(POLL_EVERY).await;
        }
        let [api, peer] = addresses
            .map(|it| Channel::from_shared(format!("http://{it}")).expect("a URL").connect_lazy());
        let (tables, methods) = (running.store.tables(), methods());
        let (variables, replies, task_token, namespace_id, next_id) = Default::default();
        let mut node = Node {
            api,
            peer,
            tables,
            groups: running.groups.clone(),
            methods,
            variables,
            replies,
            task_token,
            namespace_id,
            next_id,
            stop,
            exit,
            _data: data,
        };
        node.run("DescribeNamespace").await;
        node.namespace_id = node.field("DescribeNamespace.namespace_info.id").replace('"', "");
        node.set("w", node.expand("$new"));
        for line in script::lines() {
            if let Line::Define { name, text } = line {
                node.set(name, text.to_owned());
            }
        }
        node
    }

    pub(crate) async fn stop(self) {
        drop((self.api, self.peer, self.stop));
        self.exit.await.expect("no panic").expect("a clean exit");
    }

    /// The indexes of the shards that this node leads.
    pub(crate) fn led_shards(&self) -> Vec<usize> {
        let led = self.groups.iter().filter(|group| group.current_leadership().is_me);
        led.map(|group| group.id().index()).collect()
    }

    /// A quoted name that hashes to the last shard. Workflow ids hash to the first.
    pub(crate) fn name_in_last_shard(&self) -> String {
        let is_in_last_block = |name: &String| {
            let block = key::slot(&self.namespace_id.as_str().into(), name).block();
            Some(block) == BlockId::all().last()
        };
        let name = (0..).map(|number| format!("name-{number}")).find(is_in_last_block);
        format!("'{}'", name.expect("a name"))
    }

    pub(crate) fn set(&self, variable: &'static str, text: String) {
        self.variables.borrow_mut().insert(variable, text);
    }

    /// Takes a checkpoint whose generation is too large to be merged with its neighbours.
    pub(crate) async fn checkpoint(&self) {
        let input = format!("input {{ payloads {{ data: '{}' }} }}", "x".repeat(1_450_000));
        let start = "StartWorkflowExecution workflow_id: $new workflow_type { name: 'T' } task_queue { name: 'other' }";
        for _ in 0..3 {
            self.run(&format!("{start} {input}")).await;
        }
        self.tables.checkpoint().expect("a checkpoint");
    }

    /// Runs the calls of one line, and returns their cost.
    pub(crate) async fn run(&self, calls: &str) -> Cost {
        let (expanded, counters) = (self.expand(calls), || {
            let (Traffic { rows_read, bytes_read, rows_written, bytes_written }, heap) =
                (self.tables.traffic(), ALLOCATOR.stats());
            [
                rows_read,
                bytes_read,
                rows_written,
                bytes_written,
                file_bytes_read(),
                heap.allocations as u64,
                heap.bytes_allocated as u64,
            ]
        });
        let before = counters();
        let sequences = expanded.split(" & ").map(async |sequence| {
            for call in sequence.split(" ; ") {
                self.step(call).await.unwrap_or_else(|status| panic!("{call:.300}: {status}"));
            }
        });
        timeout(TIMEOUT, futures::future::join_all(sequences))
            .await
            .unwrap_or_else(|_| panic!("{calls:.300} hangs"));
        let after = counters();
        let mut cost: Cost = std::array::from_fn(|counter| after[counter] - before[counter]);
        if calls.contains("await") {
            // These grow with the time that the wait has taken.
            cost[4..].fill(0);
        }
        cost
    }

    async fn step(&self, step: &str) -> Result<(), Status> {
        match first_word(step) {
            ("await", "quiet") => loop {
                let (rows, allocations) =
                    (self.tables.traffic().rows_written, ALLOCATOR.stats().allocations);
                sleep(QUIET).await;
                if self.tables.traffic().rows_written == rows
                    && ALLOCATOR.stats().allocations - allocations < IDLE_ALLOCATIONS_MAX
                {
                    return Ok(());
                }
            },
            ("await", call) => loop {
                match self.call(call).await {
                    Ok(()) => sleep(POLL_EVERY).await,
                    Err(status) if status.code() == Code::NotFound => return Ok(()),
                    failed => return failed,
                }
            },
            _ => self.call(step).await,
        }
    }

    async fn call(&self, call: &str) -> Result<(), Status> {
        let (name, fields) = first_word(call);
        let (method, service) =
            (&self.methods[name], self.methods[name].parent_service().full_name());
        let request = DynamicMessage::parse_text_format(method.input(), fields);
        let mut request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        for (field, value) in [
            ("namespace", Value::String("default".into())),
            ("identity", Value::String("test".into())),
            ("request_id", Value::String(uuid::Uuid::new_v4().to_string())),
            ("task_token", Value::Bytes(self.task_token.borrow().clone())),
        ] {
            if method.input().get_field_by_name(field).is_some()
                && !fields.contains(&format!("{field}:"))
            {
                request.set_field_by_name(field, value);
            }
        }
        let mut client =
            Grpc::new(if service.contains("cluster") { &self.peer } else { &self.api }.clone());
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let (request, path) = (Bytes::from(request.encode_to_vec()), format!("/{service}/{name}"));
        let replies = client
            .server_streaming(with_deadline(request, TIMEOUT), path.parse().expect("a path"), Raw)
            .await?;
        let mut replies = replies.into_inner();
        while let Some(reply) = replies.message().await? {
            if name.starts_with("Poll") && name.ends_with("TaskQueue") {
                self.task_token.replace(Polled::decode(reply.clone()).expect("a task").task_token);
            }
            self.replies.borrow_mut().insert(name.to_owned(), reply);
        }
        Ok(())
    }

    /// Replaces the variables in a text.
    fn expand(&self, text: &str) -> String {
        let mut parts = text.split('$');
        let head = parts.next().unwrap_or_default().to_owned();
        parts.fold(head, |expanded, part| {
            let end = part.find(|it: char| !it.is_alphanumeric() && it != '_' && it != '.');
            let (name, rest) = part.split_at(end.unwrap_or(part.len()));
            let value = match name {
                "new" => self.new_id(),
                "last" => format!("'id-{}'", self.next_id.get()),
                path if path.contains('.') => self.field(path),
                variable => self.expand(&self.variables.borrow()[variable]),
            };
            expanded + &value + rest
        })
    }

    /// All ids are in one block, which thus is as full as with 64 times as many.
    fn new_id(&self) -> String {
        let is_in_block = |id: &u64| {
            key::slot(&self.namespace_id.as_str().into(), &format!("id-{id}")).block()
                == BlockId::FIRST
        };
        self.next_id.update(|last| (last + 1..).find(is_in_block).expect("an id"));
        self.expand("$last")
    }

    /// A field of the latest reply of a method. A list of messages becomes a list of their
    /// encodings.
    fn field(&self, path: &str) -> String {
        let (method, fields) = path.split_once('.').expect("a path");
        let reply = DynamicMessage::decode(
            self.methods[method].output(),
            self.replies.borrow()[method].clone(),
        );
        let value =
            fields.split('.').fold(Value::Message(reply.expect("a reply")), |value, field| {
                value
                    .as_message()
                    .and_then(|it| it.get_field_by_name(field))
                    .expect("a field")
                    .into_owned()
            });
        let encode = |item: &Value| {
            Value::Bytes(item.as_message().expect("a message").encode_to_vec().into())
        };
        value
            .as_list()
            .map(|items| Value::List(items.iter().map(encode).collect()))
            .unwrap_or(value)
            .to_string()
    }
}

//! Random workflows, the edits of a next release, and their interpreter.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;

use crate::Random;
use crate::prelude::*;
use crate::workflow::Saga;

/// Identifies a step, in all releases of a program. It is a part of the step's input or name.
pub(super) type Tag = u64;
/// The input of every call, which the callee returns: its tag, and a drawn value with its tag.
pub(super) type Input = (Tag, Option<(Tag, String)>);
pub(super) type Block = Vec<Step>;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Step {
    pub(super) tag: Tag,
    pub(super) action: Action,
    /// The nested blocks.
    pub(super) blocks: Vec<Block>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Action {
    Activity,
    Local,
    Child,
    Nexus,
    SignalOther,
    Detached,
    Each,
    CancelOther,
    Sleep,
    SideEffect,
    Uuid,
    Random,
    RandomBelow,
    ReceiveSignal,
    AnswerUpdate,
    Condition,
    Memo,
    SearchAttribute,
    Publish,
    Patched,
    Timeout,
    Shielded,
    /// Each step of its block becomes a step of the saga, which then fails if its tag is even.
    Saga,
    Join,
    Race,
}

const LEAVES: [Action; 23] = {
    use Action::*;
    [
        Activity,
        Activity,
        Activity,
        Local,
        Child,
        Nexus,
        SignalOther,
        Detached,
        Each,
        CancelOther,
        Sleep,
        Sleep,
        SideEffect,
        Uuid,
        Uuid,
        Random,
        RandomBelow,
        ReceiveSignal,
        AnswerUpdate,
        Condition,
        Memo,
        SearchAttribute,
        Publish,
    ]
};
/// With the number of their blocks.
const NESTING: [(Action, usize); 6] = {
    use Action::*;
    [(Patched, 1), (Timeout, 1), (Shielded, 1), (Saga, 1), (Join, 2), (Race, 2)]
};
/// Added to the tag of a step for its second call: a compensation, or another item.
const SECOND_CALL: Tag = 1_000;

/// The changes that a release can make.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Edit {
    Nothing,
    InsertPatched,
    Insert(Action),
    Remove(Action),
    /// The step gets another input or name.
    Retag,
    SwapSteps,
    SwapBranches,
    Move,
}

/// The things that workflow code has received.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Seen {
    /// The input of a call, and the input to which its outcome belongs.
    Outcome(Input, Input),
    Delivered(Input),
    Woken(Tag),
    Drawn(Tag, String),
}

thread_local! {
    pub(super) static PROGRAM: RefCell<Block> = const { RefCell::new(Vec::new()) };
    pub(super) static SEEN: RefCell<Vec<Seen>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct Generator {
    pub(super) random: Random,
    pub(super) last_tag: Tag,
}

impl Generator {
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    fn tag(&mut self) -> Tag {
        self.last_tag += 1;
        self.last_tag
    }

    pub(super) fn block(&mut self, levels: usize) -> Block {
        let length = 1 + levels + self.below(3);
        (0..length).map(|_| self.step(levels)).collect()
    }

    fn step(&mut self, levels: usize) -> Step {
        let (action, blocks) = if levels > 0 && self.below(4) == 0 {
            NESTING[self.below(NESTING.len())]
        } else {
            (LEAVES[self.below(LEAVES.len())], 0)
        };
        let blocks = (0..blocks).map(|_| self.block(levels - 1)).collect();
        Step { tag: self.tag(), action, blocks }
    }

    fn any_block<'a>(&mut self, block: &'a mut Block) -> &'a mut Block {
        let index = self.below(2 * block.len());
        if block.get(index).is_none_or(|step| step.blocks.is_empty()) {
            return block;
        }
        let branch = self.below(block[index].blocks.len());
        self.any_block(&mut block[index].blocks[branch])
    }

    fn insert(&mut self, program: &mut Block, step: Step) {
        let block = self.any_block(program);
        block.insert(self.below(block.len() + 1), step);
    }

    pub(super) fn edit(&mut self, program: &mut Block) -> Edit {
        let choice = self.below(8);
        if choice < 3 {
            let step = self.step(1);
            let (edit, step) = match choice {
                0 => {
                    let blocks = vec![vec![step]];
                    (Edit::InsertPatched, Step { tag: self.tag(), action: Action::Patched, blocks })
                }
                _ => (Edit::Insert(step.action), step),
            };
            self.insert(program, step);
            return edit;
        }

        let block = self.any_block(program);
        let index = self.below(block.len());
        let other = self.below(block.len());
        match choice {
            3 => Edit::Remove(block.remove(index).action),
            4 => {
                block[index].tag = self.tag();
                Edit::Retag
            }
            5 if let Some(step) = block.iter_mut().find(|step| step.blocks.len() == 2) => {
                step.blocks.swap(0, 1);
                Edit::SwapBranches
            }
            6 => {
                let step = block.remove(index);
                self.insert(program, step);
                Edit::Move
            }
            _ if index == other => Edit::Nothing,
            _ => {
                block.swap(index, other);
                Edit::SwapSteps
            }
        }
    }
}

pub(super) fn duration_of(tag: Tag) -> Duration {
    Duration::from_secs(tag)
}

#[activity(start_to_close = "5s")]
async fn echo(input: Input) -> Result<Input> {
    Ok(input)
}

#[workflow]
async fn echo_child(_cx: &Cx, input: Input) -> Result<Input> {
    Ok(input)
}

/// Runs [`PROGRAM`], and notes what it receives in [`SEEN`].
#[workflow]
pub(super) async fn interpreted(cx: &Cx, continues: bool, news: Topic<Tag>) -> Result<()> {
    let interpreter = Interpreter { cx, news, drawn: RefCell::default(), steps: cx.state(0) };
    interpreter.block(&PROGRAM.with_borrow(Clone::clone)).await?;
    if continues {
        cx.continue_as_new(interpreted, false).await
    }
    Ok(())
}

struct Interpreter<'a> {
    cx: &'a Cx,
    news: Topic<Tag>,
    drawn: RefCell<BTreeMap<Tag, String>>,
    /// The number of steps that have ended, without the patches.
    steps: State<u64>,
}

fn see(seen: Seen) {
    SEEN.with_borrow_mut(|all| all.push(seen));
}

/// Notes the outcome of a call. The message of a failure is the input.
fn note(input: Input, outcome: Result<Input, CallError<Error>>) -> Result<()> {
    let origin = match outcome {
        Ok(origin) => origin,
        Err(CallError::App(error)) => serde_json::from_str(&error.to_string()).unwrap(),
        Err(error) => return Err(error.into()),
    };
    see(Seen::Outcome(input, origin));
    Ok(())
}

impl Interpreter<'_> {
    fn block<'a>(&'a self, block: &'a Block) -> Pin<Box<dyn Future<Output = Result<()>> + 'a>> {
        Box::pin(async move {
            for step in block {
                self.step(step).await?;
                self.steps.modify(|steps| *steps += u64::from(step.action != Action::Patched));
            }
            Ok(())
        })
    }

    /// A call passes on the value of the step whose tag precedes its own, if that has drawn one.
    fn input(&self, tag: Tag) -> Input {
        (tag, self.drawn.borrow().get(&(tag - 1)).map(|value| (tag - 1, value.clone())))
    }

    fn draw(&self, tag: Tag, value: impl ToString) {
        self.drawn.borrow_mut().insert(tag, value.to_string());
        see(Seen::Drawn(tag, value.to_string()));
    }

    async fn step(&self, Step { tag, action, blocks }: &Step) -> Result<()> {
        let cx = self.cx;
        let tag = *tag;
        let name = tag.to_string();
        let input = self.input(tag);

        match action {
            Action::Activity => note(input.clone(), cx.call(echo, input).await)?,
            Action::Local => note(input.clone(), cx.local(echo, input).await)?,
            Action::Child => note(input.clone(), cx.child(echo_child, input).await)?,
            Action::Nexus => note(input.clone(), cx.nexus("e", "s", "echo", input).await)?,
            Action::SignalOther => {
                cx.workflow("other").signal_named("echo", (&input,)).await?;
                see(Seen::Delivered(input));
            }
            Action::Detached => cx.call(echo, input).detach(),
            Action::Each => {
                let inputs = [input, (tag + SECOND_CALL, None)];
                let outcomes = cx.each(&inputs, 2, |input| cx.call(echo, input)).await;
                inputs.into_iter().zip(outcomes).try_for_each(|(it, outcome)| note(it, outcome))?;
            }
            Action::CancelOther => cx.workflow(name).cancel().await?,
            Action::Sleep => {
                cx.sleep(duration_of(tag)).await?;
                see(Seen::Woken(tag));
            }
            Action::SideEffect => note((tag, None), Ok(cx.run(&name, || (tag, None)).await))?,
            Action::Uuid => self.draw(tag, cx.uuid()),
            Action::Random => self.draw(tag, cx.random()),
            Action::RandomBelow => self.draw(tag, cx.random_below(1 << 40)),
            Action::ReceiveSignal => {
                note((tag, None), Ok((cx.signals(&name).recv().await?, None)))?
            }
            Action::AnswerUpdate => {
                let (sent, reply) = cx.updates::<Tag>(&name).recv().await?;
                reply.send(input);
                note((tag, None), Ok((sent, None)))?;
            }
            Action::Condition => cx.wait_until(|| self.steps.get() >= tag % 3).await?,
            Action::Memo => cx.set_memo(&name, input),
            Action::SearchAttribute => cx.set_search_attribute(&name, tag),
            Action::Publish => self.news.publish(tag),
            Action::Patched if cx.patched(&name) => self.block(&blocks[0]).await?,
            Action::Patched => {}
            Action::Timeout => {
                cx.timeout(duration_of(tag), self.block(&blocks[0])).await.unwrap_or(Ok(()))?
            }
            Action::Shielded => cx.shielded(self.block(&blocks[0])).await?,
            Action::Saga => _ = cx.saga(async |saga| self.saga(saga, tag, &blocks[0]).await).await,
            Action::Join => {
                let (first, second) = join!(self.block(&blocks[0]), self.block(&blocks[1]));
                first.and(second)?
            }
            Action::Race => select! {
                first = self.block(&blocks[0]) => first?,
                second = self.block(&blocks[1]) => second?,
            },
        }
        Ok(())
    }

    async fn saga(&self, saga: &Saga, tag: Tag, steps: &Block) -> Result<()> {
        let cx = self.cx;
        // A patch decides whether its step is taken, as everywhere.
        let is_taken =
            |step: &&Step| step.action != Action::Patched || cx.patched(&step.tag.to_string());
        for step in steps.iter().filter(is_taken) {
            let input = self.input(step.tag);
            let undo = (step.tag + SECOND_CALL, input.1.clone());
            let outcome = match step.tag % 3 {
                0 => saga.step(cx.call(echo, &input), cx.child(echo_child, undo)).await,
                1 => saga.step(cx.local(echo, &input), cx.call(echo, undo)).await,
                _ => saga.step(cx.child(echo_child, &input), cx.local(echo, undo)).await,
            };
            note(input, outcome)?;
        }
        if tag.is_multiple_of(2) { Err(Error::permanent("undo")) } else { Ok(()) }
    }
}

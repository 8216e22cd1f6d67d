//! A model decides which tool is used next, until it has an answer.

use everlog_client::prelude::*;
use everlog_testing::Env;

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Step {
    Search(String),
    Answer(String),
}

#[activity(start_to_close = "5m", heartbeat = "10s", retry(max = 5))]
async fn think(transcript: Vec<String>) -> Result<Step> {
    // Call the model here. A long-running activity reports progress with `acx.heartbeat(..)`.
    Ok(Step::Answer(transcript.concat()))
}

#[activity(start_to_close = "30s")]
async fn search(words: String) -> Result<String> {
    Ok(words)
}

#[workflow]
async fn agent(cx: &Cx, question: String) -> Result<String> {
    let mut transcript = vec![question];
    for _step in 0..20 {
        cx.publish(&transcript);
        match cx.call(think, &transcript).await? {
            Step::Answer(answer) => return Ok(answer),
            // A tool's failure is passed to the model instead of failing the workflow.
            Step::Search(words) => transcript.push(match cx.call(search, words).await {
                Ok(found) => found,
                Err(error) if error.is_cancelled() => return Err(error.into()),
                Err(error) => error.to_string(),
            }),
        }
    }
    Err(Error::permanent("no answer after 20 steps"))
}

#[everlog_testing::chaos(seeds = 3)]
async fn a_tool_that_fails_is_not_the_end(env: &Env) -> Result<()> {
    env.mock(think, |transcript| match transcript.as_slice() {
        [question] => Ok(Step::Search(question.clone())),
        [.., last] => Ok(Step::Answer(format!("I was told: {last}"))),
        [] => Err(Error::permanent("nothing was asked")),
    });
    env.mock(search, |_| Err(Error::permanent("the search is closed")));
    let answer = env.start(agent, "why?").await?.result().await?;
    assert!(answer.contains("the search is closed"), "{answer}");
    Ok(())
}

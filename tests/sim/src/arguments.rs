//! Command-line parsing. Four modes and a few numbers do not need a library.

pub(crate) const USAGE: &str = "\
usage: everlog-sim [--seeds N] [--first S] [--threads T] [--coverage]
       everlog-sim --seed S [--whole] [--mutant NAME]
       everlog-sim --mutant NAME [--first S] [--threads T]
       everlog-sim --list-mutants

A release build has no mutants.";

const SEEDS_DEFAULT: u64 = 200;

#[derive(Debug)]
pub(crate) struct Arguments {
    pub(crate) mode: Mode,
    pub(crate) threads: usize,
    /// Print the whole trace, not only the lines about the failing workflow.
    pub(crate) whole: bool,
    pub(crate) coverage: bool,
    pub(crate) mutant: Option<String>,
}

#[derive(Debug)]
pub(crate) enum Mode {
    Many {
        first: u64,
        count: u64,
    },
    One {
        seed: u64,
    },
    /// Runs seeds until one of them kills the mutant.
    Catch {
        first: u64,
    },
    ListMutants,
}

impl Arguments {
    pub(crate) fn parse(mut args: impl Iterator<Item = String>) -> Result<Arguments, String> {
        let (mut first, mut count, mut seed) = (1, SEEDS_DEFAULT, None);
        let (mut whole, mut coverage, mut list, mut mutant) = (false, false, false, None);
        let mut threads = std::thread::available_parallelism().map_or(1, usize::from);
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
            let number = |text: String| text.parse::<u64>().map_err(|why| format!("{text}: {why}"));
            match arg.as_str() {
                "--seeds" => count = number(value()?)?,
                "--first" => first = number(value()?)?,
                "--seed" => seed = Some(number(value()?)?),
                "--threads" => threads = number(value()?)? as usize,
                "--mutant" => mutant = Some(value()?),
                "--list-mutants" => list = true,
                "--whole" => whole = true,
                "--coverage" => coverage = true,
                _ => return Err(format!("unknown argument {arg}")),
            }
        }
        let mode = match seed {
            _ if list => Mode::ListMutants,
            Some(seed) => Mode::One { seed },
            None if mutant.is_some() => Mode::Catch { first },
            None => Mode::Many { first, count },
        };
        Ok(Arguments { mode, threads: threads.max(1), whole, coverage, mutant })
    }
}

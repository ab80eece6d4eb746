//! Prompts for the settings not given as flags. After invalid input, prints the error and prompts again.

use std::io::{BufRead, Write};

use ::topology::first::{First, NextHop, Scheme, parse_name};
use anyhow::{Result, bail};

use super::{AGENT, InitArguments, MESH};

const NEXT_HOPS: &str = "Where should metrics be sent?
  Graphite                  graphite.example.net:2003
  STOMP broker              stomp://mq.example.net:61613, or stomp+tls://...
  Prometheus remote write   prometheus+https://metrics.example.net/api/v1/write
Address";

pub(in crate::cli::topology) struct Questions<R, W> {
    answers: R,
    screen: W,
}

impl<R: BufRead, W: Write> Questions<R, W> {
    pub(super) fn new(answers: R, screen: W) -> Self {
        Self { answers, screen }
    }

    pub(super) fn first(&mut self, given: &InitArguments) -> Result<First> {
        let to = self.ask(NEXT_HOPS, "127.0.0.1:2003", NextHop::parse)?;
        let (mut login, mut consumer) = (given.login.clone(), given.consumer.clone());
        if login.is_none() && to.protocol != Scheme::Graphite {
            login = self.optional("User name for that destination", |text| Ok(text.to_owned()))?;
        }
        if consumer.is_none() && to.protocol == Scheme::Stomp {
            let question = "Graphite address, to run a consumer for the broker on this host";
            consumer = self.optional(question, NextHop::parse_database)?;
        }
        let open =
            given.open || self.yes_or_no("Allow other hosts to send metrics without authentication?")?;
        let mut name = |given: &Option<String>, question, default| match given {
            Some(name) => Ok(name.clone()),
            None => self.ask(question, default, parse_name),
        };
        let agent = name(&given.agent, "Name of the agent on this host", AGENT)?;
        let mesh = name(&given.mesh, "Name of the mesh", MESH)?;
        writeln!(self.screen)?;
        Ok(First { mesh, agent, to, login, consumer, open })
    }

    /// The default is no.
    pub(super) fn yes_or_no(&mut self, question: &str) -> Result<bool> {
        self.ask(question, "y/N", |answer| match &*answer.to_ascii_lowercase() {
            "y" | "yes" => Ok(true),
            "n" | "no" | "y/n" => Ok(false),
            _ => Err("answer y or n".to_owned()),
        })
    }

    fn optional<T>(&mut self, question: &str, parse: fn(&str) -> Result<T, String>) -> Result<Option<T>> {
        self.ask(question, "none", |answer| (answer != "none").then(|| parse(answer)).transpose())
    }

    fn ask<T>(
        &mut self,
        question: &str,
        default: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<T> {
        let mut question = question;
        loop {
            write!(self.screen, "{question} [{default}]: ")?;
            self.screen.flush()?;
            let mut line = Vec::new();
            if self.answers.read_until(b'\n', &mut line)? == 0 {
                writeln!(self.screen)?;
                bail!("unexpected end of input; nothing was written");
            }
            let line = String::from_utf8_lossy(&line);
            match parse(Some(line.trim()).filter(|answer| !answer.is_empty()).unwrap_or(default)) {
                Ok(answer) => return Ok(answer),
                Err(fault) => writeln!(self.screen, "  {fault}")?,
            }
            question = question.lines().last().unwrap_or(question);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn answer(flags: &[&str], answers: &str) -> (Result<First>, String) {
        let matches =
            InitArguments::augment_args(Command::new("init").no_binary_name(true)).get_matches_from(flags);
        let mut screen = Vec::new();
        let first = Questions::new(answers.as_bytes(), &mut screen)
            .first(&InitArguments::from_arg_matches(&matches).unwrap());
        (first, String::from_utf8(screen).unwrap())
    }

    #[test]
    fn every_question_has_a_default() {
        let first = answer(&[], "\n\n\n\n").0.unwrap();
        assert_eq!((first.to.protocol, first.open, &*first.agent), (Scheme::Graphite, false, "edge"));
    }

    #[test]
    fn invalid_input_repeats_the_prompt_and_a_flag_skips_it() {
        let (first, screen) =
            answer(&["--mesh", "acme"], "amqp://mq\nstomp://mq\nme\ng\nperhaps\nY\nus east\nus-east\n");
        let first = first.unwrap();
        assert_eq!((&*first.mesh, &*first.agent, first.login.as_deref()), ("acme", "us-east", Some("me")));
        assert!(first.open && first.consumer.is_some());
        assert!(
            screen.contains("`us east` is not a valid name") && !screen.contains("Name of the mesh"),
            "{screen}"
        );
    }

    #[test]
    fn the_end_of_the_input_is_no_answer() {
        assert!(answer(&[], "g\n").0.is_err());
    }
}

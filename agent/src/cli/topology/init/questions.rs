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
    pub(super) fn new(input: R, output: W) -> Self {
        Self { answers: input, screen: output }
    }

    pub(super) fn first(&mut self, flags: &InitArguments) -> Result<First> {
        let to = self.ask(NEXT_HOPS, "127.0.0.1:2003", NextHop::parse)?;

        let mut login = flags.login.clone();
        if login.is_none() && to.protocol != Scheme::Graphite {
            login = self.optional("User name for that destination", |text| Ok(text.to_owned()))?;
        }

        let mut consumer = flags.consumer.clone();
        if consumer.is_none() && to.protocol == Scheme::Stomp {
            let question = "Graphite address, to run a consumer for the broker on this host";
            consumer = self.optional(question, NextHop::parse_database)?;
        }

        let open = if flags.open {
            true
        } else {
            self.yes_or_no("Allow other hosts to send metrics without authentication?")?
        };
        let agent = match &flags.agent {
            Some(name) => name.clone(),
            None => self.ask("Name of the agent on this host", AGENT, parse_name)?,
        };
        let mesh = match &flags.mesh {
            Some(name) => name.clone(),
            None => self.ask("Name of the mesh", MESH, parse_name)?,
        };

        writeln!(self.screen)?;
        Ok(First { mesh, agent, to, login, consumer, open })
    }

    /// The default is no.
    pub(super) fn yes_or_no(&mut self, question: &str) -> Result<bool> {
        self.ask(question, "y/N", |response| match &*response.to_ascii_lowercase() {
            "y" | "yes" => Ok(true),
            "n" | "no" | "y/n" => Ok(false),
            _ => Err("answer y or n".to_owned()),
        })
    }

    fn optional<T>(&mut self, question: &str, parse: fn(&str) -> Result<T, String>) -> Result<Option<T>> {
        self.ask(question, "none", |response| match response {
            "none" => Ok(None),
            _ => parse(response).map(Some),
        })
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
            let response = match line.trim() {
                "" => default,
                text => text,
            };
            match parse(response) {
                Ok(value) => return Ok(value),
                Err(error) => writeln!(self.screen, "  {error}")?,
            }

            // Repeat only the last line of a long prompt.
            question = question.lines().last().unwrap_or(question);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn answer(flags: &[&str], input: &str) -> (Result<First>, String) {
        let matches =
            InitArguments::augment_args(Command::new("init").no_binary_name(true)).get_matches_from(flags);
        let mut output = Vec::new();
        let settings = Questions::new(input.as_bytes(), &mut output)
            .first(&InitArguments::from_arg_matches(&matches).unwrap());
        (settings, String::from_utf8(output).unwrap())
    }

    #[test]
    fn every_question_has_a_default() {
        let settings = answer(&[], "\n\n\n\n").0.unwrap();

        assert_eq!(settings.to.protocol, Scheme::Graphite);
        assert!(!settings.open);
        assert_eq!(settings.agent, "edge");
    }

    #[test]
    fn invalid_input_repeats_the_prompt_and_a_flag_skips_it() {
        let (settings, output) =
            answer(&["--mesh", "acme"], "amqp://mq\nstomp://mq\nme\ng\nperhaps\nY\nus east\nus-east\n");

        let settings = settings.unwrap();
        assert_eq!(settings.mesh, "acme");
        assert_eq!(settings.agent, "us-east");
        assert_eq!(settings.login.as_deref(), Some("me"));
        assert!(settings.open && settings.consumer.is_some());
        assert!(
            output.contains("`us east` is not a valid name") && !output.contains("Name of the mesh"),
            "{output}"
        );
    }

    #[test]
    fn the_end_of_the_input_is_no_answer() {
        assert!(answer(&[], "g\n").0.is_err());
    }
}

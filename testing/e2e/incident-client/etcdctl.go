package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
)

// etcdctl starts a command with all endpoints, of which number first is listed first. It passes
// each line of output to onLine, and then the reason for the command's exit to onExit.
func (w *workload) etcdctl(first int, args string, onLine func(string), onExit func(error)) *os.Process {
	endpoints := "--endpoints=" + strings.Join(w.members.rotated(first), ",")
	command := exec.Command(w.etcdctlPath, append([]string{endpoints}, strings.Fields(args)...)...)

	var stderr strings.Builder
	command.Stderr = &stderr
	stdout, err := command.StdoutPipe()
	if err == nil {
		err = command.Start()
	}
	if err != nil {
		log.Fatal(err)
	}

	go func() {
		lines := bufio.NewScanner(stdout)
		lines.Buffer(nil, 4<<20)
		for lines.Scan() {
			onLine(lines.Text())
		}

		_ = command.Wait()
		onExit(fmt.Errorf("etcdctl %s: %v: %.200q", args, command.ProcessState, stderr.String()))
	}()
	return command.Process
}

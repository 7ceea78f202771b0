package main

import (
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

// process is a child process. Its output is appended to NAME.log.
type process struct {
	command    *exec.Cmd
	exited     chan struct{}
	isStopping atomic.Bool
}

func spawn(name, binary string, args []string) *process {
	output := must(os.OpenFile(name+".log", os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644))
	defer output.Close()

	p := &process{command: exec.Command(binary, args...), exited: make(chan struct{})}
	p.command.Stdout = output
	p.command.Stderr = output
	check(p.command.Start())

	go func() {
		_ = p.command.Wait()
		close(p.exited)
	}()
	return p
}

// spawnEssential starts a process that must run until it is stopped.
func spawnEssential(name, binary string, args []string) *process {
	p := spawn(name, binary, args)
	go func() {
		<-p.exited
		if !p.isStopping.Load() {
			log.Fatalf("%s exited by itself (%v); see %[1]s.log", name, p.command.ProcessState)
		}
	}()
	return p
}

func (p *process) stop(signal syscall.Signal) {
	p.isStopping.Store(true)
	_ = p.command.Process.Signal(signal)
	<-p.exited
}

func (p *process) procFile(name string) string {
	return string(must(os.ReadFile(fmt.Sprintf("/proc/%d/%s", p.command.Process.Pid, name))))
}

// cpuTime returns the user and system time so far.
func (p *process) cpuTime() time.Duration {
	const clockTick = 10 * time.Millisecond

	// Fields 14 and 15 of proc_pid_stat(5). The name in field 2 may contain spaces.
	_, afterName, _ := strings.Cut(p.procFile("stat"), ") ")
	fields := strings.Fields(afterName)
	user := must(strconv.Atoi(fields[11]))
	system := must(strconv.Atoi(fields[12]))
	return time.Duration(user+system) * clockTick
}

// peakMemoryMiB returns the largest resident set size so far.
func (p *process) peakMemoryMiB() int {
	found := regexp.MustCompile(`VmHWM:\s*(\d+)`).FindStringSubmatch(p.procFile("status"))
	return must(strconv.Atoi(found[1])) / 1024
}

// service is a process that is started again when it exits, as a kubelet would do. A controller exits when it cannot
// renew its leader lease.
type service struct {
	current atomic.Pointer[process]
}

func supervise(binary string, args ...string) *service {
	name := filepath.Base(binary)
	s := &service{}
	s.current.Store(spawn(name, binary, args))

	go func() {
		for {
			p := s.current.Load()
			<-p.exited
			if !p.isStopping.Load() {
				log.Printf("%s exited (%v); starting it again", name, p.command.ProcessState)
			}

			time.Sleep(time.Second)
			s.current.Store(spawn(name, binary, args))
		}
	}()
	return s
}

func (s *service) restart() {
	s.current.Load().stop(syscall.SIGKILL)
}

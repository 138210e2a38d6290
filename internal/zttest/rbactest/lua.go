package rbactest

import (
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	lua "github.com/yuin/gopher-lua"
)

// runLua runs a Lua filter's script on the request. It returns a verdict if the script sends a response, or
// nil if the request continues. It implements only part of Envoy's Lua API. Scripts can read and change
// headers, filter state and metadata. Only a script with a shared virtual machine also runs for the response, because only
// its state can affect later requests.
func (s *stream) runLua(m *luav3.Lua) (*Verdict, error) {
	vm, ok := s.proxy.compiled[m].(*lua.LState)
	if !ok {
		vm = lua.NewState()
		if err := vm.DoString(m.GetDefaultSourceCode().GetInlineString()); err != nil {
			return nil, err
		}
		s.proxy.compiled[m] = vm
	}
	if vm.GetGlobal("envoy_on_request") == lua.LNil { // the script handles only responses
		return nil, nil
	}
	var answer *Verdict
	headers := vm.NewTable()
	for _, h := range s.headers {
		value, _ := s.header(h.Name)
		headers.RawSetString(h.Name, lua.LString(value))
	}
	methods := vm.NewTable()
	method(vm, methods, "get", func(args []string) lua.LValue { return headers.RawGetString(args[0]) })
	method(vm, methods, "replace", func(args []string) lua.LValue {
		s.removeHeader(args[0])
		s.addHeader(args[0], args[1])
		headers.RawSetString(args[0], lua.LString(args[1]))
		return lua.LNil
	})
	method(vm, methods, "remove", func(args []string) lua.LValue {
		s.removeHeader(args[0])
		headers.RawSetString(args[0], lua.LNil)
		return lua.LNil
	})
	behind := vm.NewTable()
	behind.RawSetString("__index", methods)
	vm.SetMetatable(headers, behind)

	state, metadata, info, handle := vm.NewTable(), vm.NewTable(), vm.NewTable(), vm.NewTable()
	method(vm, state, "set", func(args []string) lua.LValue {
		s.state[args[0]] = args[2]
		return lua.LNil
	})
	method(vm, state, "get", func(args []string) lua.LValue {
		if value, ok := s.state[args[0]]; ok {
			return lua.LString(value)
		}
		return lua.LNil
	})
	method(vm, metadata, "set", func(args []string) lua.LValue {
		if s.metadata[args[0]] == nil {
			s.metadata[args[0]] = map[string]any{}
		}
		s.metadata[args[0]][args[1]] = args[2]
		return lua.LNil
	})
	method(vm, metadata, "get", func(args []string) lua.LValue {
		if s.metadata[args[0]] == nil {
			return lua.LNil
		}
		return luaValue(vm, s.metadata[args[0]])
	})
	returns := func(of *lua.LTable, name string, value lua.LValue) {
		method(vm, of, name, func([]string) lua.LValue { return value })
	}
	returns(info, "filterState", state)
	returns(info, "dynamicMetadata", metadata)
	returns(handle, "streamInfo", info)
	returns(handle, "headers", headers)
	returns(handle, "body", lua.LNil) // simulated requests have no body
	method(vm, handle, "respond", func([]string) lua.LValue {
		answer = &Verdict{Status: 403}
		return lua.LNil
	})
	if respond := vm.GetGlobal("envoy_on_response"); respond != lua.LNil && m.GetSharedVmId() != "" {
		s.responds = append(s.responds, func() error { return vm.CallByParam(lua.P{Fn: respond, Protect: true}, handle) })
	}
	err := vm.CallByParam(lua.P{Fn: vm.GetGlobal("envoy_on_request"), Protect: true}, handle)
	return answer, err
}

// respond runs the scripts that wait for the response.
func (s *stream) respond() error {
	for _, run := range s.responds {
		if err := run(); err != nil {
			return err
		}
	}
	return nil
}

// luaValue converts metadata as Envoy does: objects and lists become tables.
func luaValue(vm *lua.LState, v any) lua.LValue {
	switch v := v.(type) {
	case string:
		return lua.LString(v)
	case bool:
		return lua.LBool(v)
	case float64:
		return lua.LNumber(v)
	case []any:
		list := vm.NewTable()
		for i, item := range v {
			list.RawSetInt(i+1, luaValue(vm, item))
		}
		return list
	case map[string]any:
		object := vm.NewTable()
		for name, item := range v {
			object.RawSetString(name, luaValue(vm, item))
		}
		return object
	}
	return lua.LNil
}

// method adds a method with string arguments to a Lua table.
func method(vm *lua.LState, of *lua.LTable, name string, f func(args []string) lua.LValue) {
	of.RawSetString(name, vm.NewFunction(func(vm *lua.LState) int {
		var args []string
		for i := 2; i <= vm.GetTop(); i++ {
			args = append(args, lua.LVAsString(vm.Get(i)))
		}
		vm.Push(f(args))
		return 1
	}))
}
